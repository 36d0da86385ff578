"""Treat the generators from which a script without a loader draws in each step like the global ones.

Such a generator gets a seed of this node, and dry iterations repeat its draws. The script's other generators stay as
they are: one that shuffles each epoch gives all nodes the same order, and the nodes share out its iterations.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.own_generators import OwnGenerator, of_this_thread, own_generators

WATCHED_STEPS = 2
"""A generator must be used in each of so many steps after the first."""
MAX_GENERATORS = 16
"""Most generators whose draws are repeated. Reading their states takes time in each iteration."""


class DrawnGenerators:
    """Finds these generators in the first steps of one script."""

    def __init__(self, seed: int | None) -> None:
        """seed: differs between nodes and starts of the script; None leaves all generators as they are."""
        self.are_known = seed is None
        self._seed = seed or 0
        self._steps = 0
        self._states: list[tuple[OwnGenerator, Any]] = []

    def step_ended(self) -> None:
        """Call this after each step until the generators `are_known`."""
        if self._steps:
            used = [generator for generator, state in self._states if not generator.are_equal(state, generator.read())]
        else:
            used = of_this_thread(own_generators())
        self._steps += 1
        self.are_known = not used or self._steps > WATCHED_STEPS
        self._states = [] if self.are_known else [(generator, generator.read()) for generator in used]
        if self.are_known:
            for generator in used[:MAX_GENERATORS]:
                generator.seed(self._seed)
                ITERATIONS.repeat_draws_of(generator)
