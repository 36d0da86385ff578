"""Define the one owner of a training loop's start, target and end.

A `Loop` has one driver at a time. Only that driver asks the daemon to begin the run at a position, tells it the
script's target, and finishes the node before the script asks for that.
"""

from __future__ import annotations

import abc
import functools
from typing import TYPE_CHECKING

from adpsgd_node.trainer.drivers.own_checkpoint import Position, ask_to_begin

if TYPE_CHECKING:
    from adpsgd_node.trainer.loop import Loop

MEASURED_STEPS = 8
"""Steps after which `--steps` is converted to samples at the latest, even if no two steps in a row had the same size.
"""
REFERENCE_STEPS = 50
"""Steps for which a node that has copied its model waits for the reference batch, before it converts `--steps`."""
READ_PART = 0.9
"""Part of the target that the samples of a stream must reach for its end to be the run's. News of the rest is late."""


class LoopDriver(abc.ABC):
    """The contract between a `Loop` and one kind of training loop."""

    by_framework = False
    """Whether a framework runs the loop with our callback, which keeps it from the habits that `StepCheck` finds."""
    skips_steps_after_end = False
    """Whether the driver makes no-op steps after the node has finished, even if the script has no loader."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.asks_to_stop = False
        """Whether the script has asked `should_stop`, and so ends with the run."""
        self.counts_steps = False
        """Whether the loop counts steps and no epochs."""
        self.has_counter = False
        """Whether a counter of the script follows the run."""
        self.start_is_open = False
        """Whether `settle_start` is to be called before each step."""
        self.target_is_open = loop.host.target_steps > 0
        """Whether `update_target` is to be called after each step."""
        self.inferred_target = 0
        """The length of the script's loop in samples, if that was read from its source; else 0."""

    def take_over(self, earlier: LoopDriver) -> None:
        """Keep what the loop's earlier driver has learned of the script."""
        self.asks_to_stop |= earlier.asks_to_stop
        self.start_is_open = earlier.start_is_open

    # The start

    @abc.abstractmethod
    def first_epoch(self, size: int, shown: int, *, jumps: bool) -> tuple[int, bool]:
        """Return the epoch at which the loop begins, and whether the script has resumed by itself.

        size: the samples in an epoch.
        shown: the argument of the script's last call of `set_epoch`.
        jumps: whether the first pass goes straight to the run's epoch anyway.
        """

    def settle_start(self) -> None:
        """Correct the first epoch by what the first steps have shown."""
        self.start_is_open = False

    def begin_at(self, samples: int, left: int = 0) -> None:
        """Let a new run begin at `samples`, where the script's own checkpoint has left off.

        All ranks call this, before their first step or a few steps later; these steps then count on top. It waits for
        the daemon, which may refuse; `run` then shows where the run is. With allreduce, a run always begins at 0.

        left: the samples that the script's loop has yet to train; 0 if not known. If the run's target is just that
            many, the run begins at 0.
        """
        loop = self.loop
        host = loop.host
        if samples <= 0 or loop.steps.detached or not host.stops_alone:
            return
        position = Position(loop.steps.steps_at(samples), samples, loop.epoch_samples, left)

        def ask() -> None:
            if host.header.samples <= loop.steps.samples:  # else the checkpoint may be of this run's earlier script
                ask_to_begin(host.header, position, functools.partial(host.count, 0))

        host.source.relay((loop.passes.trained, -1), ask)  # rank 0 asks, and shows all ranks the run's progress
        loop.rates.run_began()

    def jumps_to_epoch(self) -> bool:
        """Return whether a pass that begins goes straight to the run's epoch, without a pass for each earlier one."""
        return self.counts_steps

    # The target

    def update_target(self) -> None:
        """Convert `--steps` to samples, once the usual size of a step is known.

        The run keeps the first target that it gets. A first step may be short, or long if a `GradScaler` has skipped a
        step after an overflow.
        """
        steps, count = self.loop.steps, self.loop.host.target_steps
        is_known = steps.passes.step_size_is_known or (steps.batch_size and not steps.passes.sizes)
        if is_known or steps.made >= min(count, MEASURED_STEPS):
            self.target_is_open = self._awaits_reference()
            self._set_target(steps.place(count, self.loop.run(), steps.ratio)[1])

    def _set_target(self, samples: int) -> None:
        """Tell the daemon the script's target in samples, if it has changed; 0 withdraws it."""
        host = self.loop.host
        if not self.loop.steps.detached and host.header.script_target != samples and not self._awaits_reference():
            host.header.script_target = samples
            host.count(0)  # wakes the daemon

    def _awaits_reference(self) -> bool:
        """Return whether `--steps` must not be converted yet, as the run keeps the first target that it gets."""
        loop = self.loop
        is_early = loop.steps.made < min(loop.host.target_steps, REFERENCE_STEPS)
        return is_early and loop.has_donor and loop.follows_counters and loop.own_batch.lacks_reference

    # The steps

    def after_step(self) -> None:  # noqa: B027 - most drivers have nothing to do here
        """Note that a round of optimizer steps has ended, also a no-op step."""

    def pass_ended(self) -> None:  # noqa: B027 - likewise
        """Note that a training pass has no further batch."""

    def prolongs(self) -> bool:
        """Return whether a pass that would end early is to go on with no-op steps."""
        return False

    def explains_rate(self) -> bool:
        """Return whether a rate that the script has just changed by hand follows the run, or has got a warning."""
        return False

    def knows_counter(self) -> bool:
        """Return whether the counter that ends the loop follows the run, or gets a warning that names it."""
        return False

    # The end

    @property
    def last_pass_has_ended(self) -> bool:
        """Whether the latest training pass has yielded all its batches, and the run has ended or ends with it."""
        loop = self.loop
        if (this := loop.passes.current) is None or not this.exhausted:
            return False
        run = loop.run()
        if run.ended or this.shape is None or loop.steps.least_weight < 1:  # such a pass is less than an epoch
            return run.ended
        return 0 < run.target <= (this.epoch + 1) * this.shape.size

    def has_rounds_left(self) -> bool:
        """Return whether the script's outermost loop is known not to have had all its rounds."""
        return False

    def has_read_its_stream(self) -> bool:
        """Return whether the script's stream has ended, and the nodes have trained as much as one machine would.

        The run's progress may still be short of its target, as the gain has counted on extra samples.
        """
        this = self.loop.passes.current
        return this is not None and this.shape is None and this.exhausted and self._lacks_only_extra_samples()

    def reads_stream_again(self) -> bool:
        """Return whether a stream that has ended begins again in the same pass, to supply the gain's extra samples."""
        return False

    def _lacks_only_extra_samples(self) -> bool:
        run = self.loop.run()
        return run.extra > 0 and run.progress + run.extra >= READ_PART * run.target > 0

    def loop_ended(self) -> None:
        """Note that the node is about to finish, by `finish` or at the script's own request."""
        if self.has_read_its_stream() and not self.loop.run().ended:
            self.loop.host.vote_to_end()

    def finish(self) -> bool:
        """Agree with the other nodes on the run's model; return False if the node has finished or left already."""
        if self.loop.steps.detached:
            return False
        if self.loop.listener is not None:
            self.loop.listener.before_finish()
        self.loop.host.finish()
        return True
