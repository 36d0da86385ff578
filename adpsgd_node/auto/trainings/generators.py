"""Make the global random generators equal on all nodes between two trainings.

Within a training, each node draws numbers of its own, and a restarted one draws fewer. But what the script draws
afterward, such as the split of its next fold, must be the same everywhere.
"""

from __future__ import annotations

from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.randomness import own_seed, seed_all
from adpsgd_node.trainer.random_numbers.seeds import seed_of

LEAST_STEPS = 20
"""Steps that a loop needs for its end to count. The nodes draw alike in the step that follows, if there is one."""


class EqualGenerators:
    """Seeds the generators whenever one training may have ended."""

    def __init__(self, loop: Loop, script_seed: int) -> None:
        """script_seed: torch's seed before the script's first training."""
        self.are_equal = False
        """Whether no step has trained since the generators were made equal."""
        self._loop = loop
        self._seed = seed_of(script_seed, loop.host.number)
        self._loops = self._steps = 0
        """The loops whose ends have counted, and the script's steps at the last of these ends."""

    def loop_ended(self, steps: int) -> None:
        """Note that the script has left a loop after so many steps in all. The same optimizer may have further ones."""
        if steps - self._steps >= LEAST_STEPS or self._loop.steps.detached:
            self._loops, self._steps = self._loops + 1, steps
            self.make_equal()

    def make_equal(self) -> None:
        seed_all(seed_of(self._seed, self._loops))
        self.are_equal = True

    def trains_on(self) -> None:
        """Give the node numbers of its own again."""
        self.are_equal = False
        seed_all(own_seed(self._loop.new_seed()))
