"""Treat the generators from which a script draws in each step like the global ones: dry iterations repeat their draws.

The script's other generators stay as they are. One that shuffles each epoch of a script without a loader gives all
nodes the same order, and the nodes share out its iterations.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.random_numbers.own_generators import OwnGenerator, of_this_thread, own_generators

WATCHED_STEPS = 2
"""A generator must be used in each of so many steps."""
COMPUTED_STEPS = 4
"""A script with a loader is searched only once so many dry steps have had to compute a call, as that takes time."""
MAX_GENERATORS = 16
"""Most generators whose draws are repeated. Reading their states takes time in each iteration."""


class DrawnGenerators:
    """Finds these generators of one script."""

    def __init__(self, seed: int | None = None, *, are_needed: bool = True, searches_at_once: bool = False) -> None:
        """seed: for a script without a loader, whose generators must differ between nodes and starts of the script.

        are_needed: False leaves all generators as they are.
        searches_at_once: whether a script with a loader is searched although its dry steps compute nothing.
        """
        self.are_known = not are_needed
        self._seed, self._searches_at_once = seed, searches_at_once or seed is not None
        self._steps = self._computed_steps = 0
        self._computed_s = 0.0
        self._states: list[tuple[OwnGenerator, Any]] = []

    def step_ended(self) -> None:
        """Call this after each step until the generators `are_known`."""
        if self._steps:
            used = [generator for generator, state in self._states if not generator.are_equal(state, generator.read())]
        elif self._searches_at_once or (not ITERATIONS.in_block and self._dry_steps_compute()):
            used = of_this_thread(own_generators())
        else:
            return
        self._steps += 1
        self.are_known = not used or self._steps > WATCHED_STEPS
        self._states = [] if self.are_known else [(generator, generator.read()) for generator in used]
        for generator in used[:MAX_GENERATORS] if self.are_known else ():
            if self._seed is not None:
                generator.seed(self._seed)
            ITERATIONS.repeat_draws_of(generator)

    def _dry_steps_compute(self) -> bool:
        if ITERATIONS.step_is_dry:
            before_s, self._computed_s = self._computed_s, sum(ITERATIONS.calls.computed_s.values())
            self._computed_steps = self._computed_steps + 1 if self._computed_s > before_s else 0
        return self._computed_steps >= COMPUTED_STEPS
