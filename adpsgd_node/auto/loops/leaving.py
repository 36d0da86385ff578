"""Connect `resume/epochs` with a rewritten loop over epochs, and with the node's own state of that loop.

The script asks for an epoch's first batch, perhaps deep in its functions. To leave the epoch, the loader raises
`RoundLeft`, which the rewritten loop catches. A script joins only at its first backward pass, so it leaves its first
epoch there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

from adpsgd_node.auto.loops.loop_state import MISSING_STATE, LoopState, digest, why_not_caught
from adpsgd_node.auto.loops.script_state import LEAVABLE, SCRIPT, RoundLeft
from adpsgd_node.auto.loops.stack import Stack
from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.resume.epochs import content
from adpsgd_node.resume.epochs.record import Epoch, EpochRecord
from adpsgd_node.resume.epochs.setup import Finder, Reach, Setup
from adpsgd_node.resume.epochs.trained_epochs import EpochHost, TrainedEpochs
from adpsgd_node.resume.script_memory import EDITED, Destination
from adpsgd_node.source.syntax import SOURCES
from adpsgd_node.trainer.loop import Loop

SAMPLED_TENSORS = 16
"""Tensors of the model whose values are sampled. Reading one on a GPU waits for the device."""

_NO_EPOCH_LOOP = "its outermost loop does not have one training pass in each iteration"


class EpochLeaving:
    """Leaves the trained epochs of one script. Its `PlainDriver` reports the loop's events."""

    def __init__(
        self, loop: Loop, scheduler: PlainScheduler, moved: Callable[[], None], is_whole: Callable[[], bool]
    ) -> None:
        """moved: is called once the script is at the end of an epoch that it has left.

        is_whole: returns whether the present pass has yielded all its batches.
        """
        self._has_had_all_batches = is_whole
        self._loop, self._scheduler, self._moved = loop, scheduler, moved
        self._state = LoopState(loop)
        host = EpochHost(
            folder=Path(loop.host.script_folder),
            rank=loop.rank.index,
            device=self._state.device,
            model_digest=self._model_digest,
            plateau_calls=loop.rates.plateau_calls,
            group_settings=self._state.group_settings,
            save_loop=self._save_loop,
            load_loop=self._load_loop,
        )
        self._epochs = TrainedEpochs(host)
        self._reach: Reach | None = None
        self._key = ""
        """The key of the running loop over epochs."""
        self._epoch: Epoch | None = None
        """The latest epoch that has asked for a batch."""
        self._is_open = False
        """Whether the loop is still in the iteration of that epoch."""
        self._to_leave = range(0)

    def first_batch(self, this: Pass, *, at_join: bool, is_elsewhere: bool) -> None:
        """Note that a pass over the training data begins. Raises `RoundLeft` if its epoch is to be left.

        is_elsewhere: whether no pass has trained at that place of the script.
        """
        loop, last = self._loop, self._epoch
        if this.shape is None or this.shape.endless or loop.steps.detached or not self._epochs.is_recording:
            return
        # The pass before was only a look, or this one probably is. If it trains, `round_began` finds that out.
        if self._is_open and last is not None and (last.number == this.epoch or is_elsewhere):
            return
        self._end_epoch(_NO_EPOCH_LOOP)
        # An epoch with repeated iterations has recorded a wrong state for a script that depends on it.
        way = ["backward only"] if loop.way.is_backward_only else []
        experiment = digest(loop.restored.edits, this.shape.size, this.shape.length, loop.rank.count, *way)
        epoch = self._epoch = Epoch(number=this.epoch, experiment=experiment, at_join=at_join)
        epoch.least_progress, epoch.obstacle = (this.epoch + 1) * this.shape.size, self._find_loop(stack := Stack())
        if last is None:
            epoch.start = self._state.start(stack)
            self._plan(epoch, this.shape.length)
        self._is_open = True
        if epoch.number in self._to_leave:
            if epoch.obstacle:
                self._epochs.fail(epoch, epoch.obstacle)
            loop.data.leave_epoch(this)
            steps = self._epochs.record.epochs[epoch.number].loop.get("position", 0)
            loop.memory.leave(
                Destination(epoch=epoch.number, in_pass=this.shape.size, step=steps, is_end_of_epoch=True)
            )
            raise RoundLeft
        trains = not loop.passes.is_skipped(this, loop.run())
        self._epochs.first_batch(epoch, None if epoch.obstacle else self._reach, trains=trains)

    def pass_ended(self) -> None:
        self._epochs.pass_ended()

    def replacing_weights(self) -> AbstractContextManager[None]:
        return self._epochs.replacing_weights()

    def round_began(self) -> None:
        """Note that the loop over epochs begins another iteration."""
        if self._is_open and self._epoch is not None:
            this = self._loop.passes.current
            has_trained = this is not None and this.epoch == self._epoch.number
            is_whole = this is not None and (this.closed or self._has_had_all_batches())
            self._end_epoch("" if has_trained and is_whole else _NO_EPOCH_LOOP)

    def loop_ended(self) -> None:
        self._end_epoch("it has several loops over epochs")
        self._forget_loop()

    def _forget_loop(self) -> None:
        SCRIPT.recorded.pop(self._key, None)
        self._reach, self._key = None, ""  # the frame would keep its variables alive

    def _end_epoch(self, obstacle: str) -> None:
        if self._is_open:
            self._is_open = False
            self._epochs.epoch_ended(obstacle)

    def caught(self) -> tuple[type[BaseException], ...]:
        """Return the exceptions that the loop over epochs is to pass to `handle`."""
        if self._epoch is None or not self._to_leave or self._epoch.number < self._to_leave.start:
            return ()
        is_unproven = self._epoch.number <= self._to_leave.stop or self._loop.memory.is_catching_up
        return (RoundLeft, *MISSING_STATE) if is_unproven else ()

    def handle(self, error: BaseException | None) -> None:
        """Give the script the data of the epoch that it has left. For any other exception, raise `ReplayError`."""
        assert self._epoch is not None, "see `caught`"
        assert self._reach is not None, "the loop is running"
        if not isinstance(error, RoundLeft):
            self._epochs.fail(self._epoch, f"it has raised {type(error).__name__} without a replay")
        self._is_open = False
        self._epochs.restore(self._epoch.number, self._reach)

    # The script's loop

    def _find_loop(self, stack: Stack) -> str:
        """Note the outermost running loop. Return why `RoundLeft` would not get there; empty if it would."""
        if not stack.loops or (outer := stack.loops[0]).running.scope.file not in SOURCES:
            return "its loop over epochs is not in the project's own code"
        if outer.key not in LEAVABLE:
            return "its loop over epochs is in a generator, or inside another loop of its function"
        if self._reach is None or self._key != outer.key:
            self._forget_loop()
            try:
                self._reach = self._state.reach_of(outer)
            except RecursionError:
                return "its source is nested too deeply"
            self._key, SCRIPT.recorded[outer.key] = outer.key, self
        self._reach = replace(self._reach, frame=outer.running.frame)
        return why_not_caught(stack, outer)

    def _plan(self, first: Epoch, batches: int) -> None:
        """Choose the epochs to leave, which must be the same on all ranks, and say so. batches: those of a pass."""
        loop, own = self._loop, self._epochs.record
        others = (EpochRecord(own.path.parent, rank) for rank in range(1, 0 if loop.rank.index else loop.rank.count))
        plans = [record.leavable(first, loop.run().progress, batches) for record in (own, *others)]
        if plans[0][0] and (obstacle := first.obstacle or loop.memory.why_replay()):
            plans = [(range(0), obstacle)]
        if loop.way.is_backward_only and plans[0][1] == EDITED:
            plans = [(range(0), f"{EDITED}, or these epochs have had repeated iterations")]
        start = loop.decide(lambda: max(epochs.start for epochs, _ in plans))
        self._to_leave = range(start, loop.decide(lambda: min(epochs.stop for epochs, _ in plans)))
        # In a finished run, the node detaches after the first replayed epoch.
        if loop.run().ended and first.number not in self._to_leave:
            self._to_leave = range(0)
        loop.check.restart.plan(self._to_leave, next((obstacle for _, obstacle in plans if obstacle), ""))

    # The node's state

    def _model_digest(self) -> object:
        this, tensors = self._loop.passes.current, self._state.tensors()
        if this is not None and not this.held_ahead:  # else the last step's update of an average follows the pass's end
            tensors += self._loop.training.copies.averages.tensors()
        sampled = map(content.digest, tensors[:: len(tensors) // SAMPLED_TENSORS + 1])
        return [0 if tensor.is_inference() else tensor._version for tensor in tensors], list(sampled)

    def _save_loop(self, epoch: Epoch, before: Setup) -> None:
        steps, carried = self._scheduler.position.steps, self._scheduler.accumulation.backwards
        epoch.loop = {**self._state.save(before), "position": steps, "carried": carried}

    def _load_loop(self, epoch: Epoch, find: Finder) -> None:
        self._state.load(epoch.loop, find)
        self._scheduler.position.steps = epoch.loop["position"]
        # The gradients of a step that goes on in the next epoch are gone, so its other batches stand for these.
        whole, carried = self._loop.passes.step_batches, epoch.loop.get("carried", 0)
        self._scheduler.step_weight = whole / (whole - carried) if 0 < carried < whole else 1.0
        self._moved()
