"""Find out whether a plain loop accumulates gradients in a way that lets the nodes divide its steps.

That is so if each step has the same number of micro-batches, which have batches of their own, make the same calls and
backward passes, and leave the gradients alone until the last one. No source is read: real and dry steps show all that.
"""

from __future__ import annotations

from adpsgd_node.auto.pace.pieces import Pieces
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.weighted_backward import UNWEIGHTED

TOLERATED_STEPS, TOLERATED_PART = 2, 0.25
"""So many steps may be irregular, or this part of all steps, before the steps stay whole for good."""
MAX_BACKWARDS = 1 << 16
"""Most backward passes of a step that are compared."""

PIECES = "the micro-batches of a step are pieces of one batch"

Called = list[object]
"""What a script has called for one backward pass."""


class Accumulation:
    """Watches the backward passes of one script, and offers its micro-batches to the run."""

    def __init__(self, loop: Loop) -> None:
        self.whole = 0
        """The micro-batches of a usual step, if they are alike and more than one; else 0."""
        self.backwards = 0
        """The backward passes of the present step so far."""
        self._loop, self._division = loop, loop.division
        groups = loop.training.optimizers[0].param_groups
        self._watched = next((one for group in groups for one in group["params"] if one.requires_grad), None)
        self._gradient: tuple[int, int] | None = None
        """The watched parameter's gradient after the step's last backward pass; None if that was dry."""
        self._changes_gradients = False
        self._iterations: list[list[Called]] = []
        """The backward passes of the present step, by its iterations."""
        self._has_new_iteration = False
        self._pieces: Pieces | None = None
        """Only a script without a loader has this, in a step that may confirm the number of its micro-batches."""
        self._optimizer_steps = 0
        self._is_accumulation = True
        """False if an optimizer has stepped between the backward passes of the present step, as in a GAN."""
        self._last_count = self._steps = self._irregular = 0
        self._has_declined = False
        self._offered = 0, False

    def iteration_began(self) -> None:
        self._has_new_iteration = True
        if self._pieces is not None:
            self._pieces.micro_batch_begins()

    def before_backward(self) -> None:
        if self.backwards and self._gradient not in (None, self._read_gradient()):
            self._changes_gradients = True

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        if not self.backwards:
            self._iterations, self._optimizer_steps = [], ITERATIONS.optimizer_steps
        elif self._optimizer_steps != ITERATIONS.optimizer_steps:
            self._is_accumulation = False
        if self.backwards < MAX_BACKWARDS:
            if self._has_new_iteration or not self._iterations:
                self._iterations.append([])
            self._iterations[-1].append([site[0] for site in calls])
        self.backwards += 1
        self._has_new_iteration = False
        self._gradient = None if ITERATIONS.is_dry else self._read_gradient()
        if self._pieces is not None:
            self._pieces.micro_batch_begins()

    def step_ended(self, batches: int | None, *, is_usual: bool = True) -> None:
        """Judge a step. batches: those that it has taken from the loader; None without a loader.

        is_usual: False for a step that may be short, such as the last one of an epoch.
        """
        accumulates = self._is_accumulation and self.backwards > 1
        if is_usual and not self._has_declined and (accumulates or self._last_count):
            micro_batches = self._micro_batches(has_loader=batches is not None) if accumulates else []
            self._judge(len(micro_batches), self._obstacle(micro_batches, batches) if accumulates else "")
        self.backwards, self._changes_gradients, self._is_accumulation = 0, False, True
        may_confirm = batches is None and self._last_count > 0 and not self.whole
        if may_confirm or self._pieces is not None:
            self._pieces = Pieces() if may_confirm else None
            ITERATIONS.watch_first_calls = self._pieces.note_first_call if self._pieces else None

    def _micro_batches(self, *, has_loader: bool) -> list[list[Called]]:
        """Return the backward passes of each micro-batch. Without a loader, only a backward pass shows its end."""
        if has_loader:
            return self._iterations
        return [[called] for iteration in self._iterations for called in iteration]

    def _obstacle(self, micro_batches: list[list[Called]], batches: int | None) -> str:
        """Return why a step with several backward passes could not have been divided; empty if it could."""
        if batches == 1 or (self._pieces is not None and self._pieces.are_of_one_batch(len(micro_batches))):
            return PIECES
        if self._changes_gradients:
            return "the script changes the gradients between the micro-batches of a step"
        if micro_batches[1:] != micro_batches[:-1]:
            return "the micro-batches of a step make different calls"
        if batches not in (None, len(micro_batches)):
            return f"a step has {self.backwards} backward passes for {batches} batches of the loader"
        return ""

    def _judge(self, count: int, obstacle: str) -> None:
        """Offer a step's number of micro-batches, or withdraw the offer."""
        self._steps += 1
        self._irregular += bool(obstacle)
        if UNWEIGHTED or self._irregular > max(TOLERATED_STEPS, TOLERATED_PART * self._steps):
            self._has_declined, self.whole, self._last_count = True, 0, 0
            self._division.decline(UNWEIGHTED.pop() if UNWEIGHTED else obstacle)
            return
        # One step proves nothing: it may be short, or have had a further batch in place of a bad one.
        count = 0 if obstacle else count
        self.whole = count if count == self._last_count else 0
        self._last_count = count
        # A loop that ends with its stream trains no extra samples, so the run keeps up with any part.
        offer = self.whole, not self._loop.ends_with_its_stream
        if offer != self._offered and self._division.is_on:
            self._offered = offer
            self._division.offer(self.whole, has_fixed_steps=offer[1])

    def _read_gradient(self) -> tuple[int, int] | None:
        gradient = None if self._watched is None else self._watched.grad
        return (0, 0) if gradient is None else (id(gradient), gradient._version)
