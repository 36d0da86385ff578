"""Find out whether a plain loop accumulates gradients in a way that lets the nodes divide its steps.

That is so if each step has the same number of micro-batches, which make the same calls, have one backward pass each,
and leave the gradients alone until the last one. No source is read: real and dry steps show all of that.
"""

from __future__ import annotations

from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.weighted_backward import UNWEIGHTED

TOLERATED_STEPS, TOLERATED_PART = 2, 0.25
"""So many steps may be irregular, or this part of all steps, before the steps stay whole for good."""


class Accumulation:
    """Watches the backward passes of one script, and offers its micro-batches to the run."""

    def __init__(self, loop: Loop) -> None:
        self.whole = 0
        """The micro-batches of a usual step, if they are alike and more than one; else 0."""
        self.backwards = 0
        """The backward passes of the present step so far."""
        self._division = loop.division
        groups = loop.training.optimizers[0].param_groups
        self._watched = next((one for group in groups for one in group["params"] if one.requires_grad), None)
        self._gradient: tuple[int, int] | None = None
        """The watched parameter's gradient after the step's last backward pass; None if that was dry."""
        self._called: list[object] = []
        self._optimizer_steps = 0
        self._is_accumulation = True
        """False if an optimizer has stepped between the backward passes of the present step, as in a GAN."""
        self._obstacle = ""
        self._last_count = self._steps = self._irregular = 0
        self._has_declined = False

    def before_backward(self) -> None:
        if self.backwards and self._gradient not in (None, self._read_gradient()):
            self._obstacle = "the script changes the gradients between the micro-batches of a step"

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        called: list[object] = [site[0] for site in calls]
        if not self.backwards:
            self._called, self._optimizer_steps = called, ITERATIONS.optimizer_steps
        elif self._optimizer_steps != ITERATIONS.optimizer_steps:
            self._is_accumulation = False
        elif called != self._called:
            self._obstacle = "the backward passes of a step follow different calls"
        self.backwards += 1
        self._gradient = None if ITERATIONS.is_dry else self._read_gradient()

    def step_ended(self, batches: int | None, *, is_usual: bool = True) -> None:
        """Judge a step. batches: those that it has taken from the loader; None without a loader.

        is_usual: False for a step that may be short, such as the last one of an epoch.
        """
        count, obstacle = self.backwards * self._is_accumulation, self._obstacle
        self.backwards, self._obstacle, self._is_accumulation = 0, "", True
        if not is_usual or self._has_declined or (count <= 1 and not self._last_count):
            return
        self._steps += 1
        if batches == 1 and not self.whole:
            obstacle = "the micro-batches of a step are pieces of one batch"
        elif batches not in (None, count):
            obstacle = obstacle or f"a step has {count} backward passes for {batches} batches of the loader"
        self._irregular += bool(obstacle)
        if UNWEIGHTED or self._irregular > max(TOLERATED_STEPS, TOLERATED_PART * self._steps):
            self._has_declined, self.whole = True, 0
            self._division.decline(UNWEIGHTED.pop() if UNWEIGHTED else obstacle)
            return
        # One step proves nothing: it may be short, or have had a further batch in place of a bad one.
        count, last_count = count if count > 1 and not obstacle else 0, self._last_count
        self._last_count = count
        if (whole := count if count == last_count else 0) != self.whole:
            self.whole = whole
            if self._division.is_on:
                self._division.offer(whole, any_part=True, has_fixed_steps=True)

    def _read_gradient(self) -> tuple[int, int] | None:
        gradient = None if self._watched is None else self._watched.grad
        return (0, 0) if gradient is None else (id(gradient), gradient._version)
