"""Give each pass of a script this node's part of an epoch of the run.

Loaders call `begin` for each pass, and `goes_on` for each batch. `core/loop/passes.py` makes the decisions, and
`data/drawing.py` draws the batches.
"""

from __future__ import annotations

import functools
import math
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader

from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import Kind, Pass, PassForm
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.errors import ConfigError
from adpsgd_node.resume.script_memory import ScriptMemory
from adpsgd_node.trainer.data.data_watch import DataWatch
from adpsgd_node.trainer.data.drawing import Drawing
from adpsgd_node.trainer.data.order import ALONE, Order
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.data.shard import Shard
from adpsgd_node.trainer.data.stream_position import SharedStreamPosition
from adpsgd_node.trainer.data.whole_drawing import WholeDrawing
from adpsgd_node.trainer.dry.cost import DryCost
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.loop_parts.epoch_ends import EpochEnds
from adpsgd_node.trainer.loop_parts.host import LoopHost
from adpsgd_node.trainer.loop_parts.no_op_steps import NoOpSteps
from adpsgd_node.trainer.rate.rates import Rates
from adpsgd_node.trainer.reporting.script_log import mark_ended
from adpsgd_node.trainer.step_check import StepCheck
from adpsgd_node.trainer.training import Training
from adpsgd_node.trainer.way import Way


class ChangedLoader(Protocol):
    def release(self) -> None:
        """Make the script's loader as it was before the node has changed it."""


class PassWatcher(Protocol):
    """What `--auto` hears of the training passes of any loop, also a Trainer's."""

    def note(self, this: Pass) -> None: ...

    def close(self) -> None: ...


@dataclass(kw_only=True, eq=False)
class LoopData:
    """The passes of one script over its loaders and streams."""

    host: LoopHost
    training: Training
    steps: Steps
    way: Way
    check: StepCheck
    rates: Rates
    memory: ScriptMemory
    no_ops: NoOpSteps
    epoch_ends: EpochEnds
    driver: LoopDriver
    remember: Callable[[int | None], None]
    """See `Loop.remember`."""

    def __post_init__(self) -> None:
        self.passes, self._run = self.steps.passes, self.host.source.run
        self.pass_watcher: PassWatcher | None = None
        self.changed_loaders = weakref.WeakSet[ChangedLoader]()
        self.dry_cost: DryCost | None = None
        """Times the dry iterations, which a real batch ends."""
        self.is_finished = False
        """Whether the model is the run's final one, and further steps on the script's loader must be no-op steps."""
        self.pass_ended_at = 0.0
        """When the latest training pass ended; 0 if none has."""
        self.position: SharedStreamPosition | None = None
        """The run's progress in memory that DataLoader workers can read; None unless the script reads a stream."""
        self._drawings: list[Drawing] = []
        """The objects that draw the batches of the training pass, and of later passes that are still open."""
        self._data_watch = DataWatch(self.host.compare_data)
        self._gradient_hooks: list[Any] = []

    def add_data(self, size: int) -> None:
        """Note that the script has a loader or sampler with epochs of `size` samples; 0 means a stream."""
        self.passes.add_data(size)
        if not self._gradient_hooks and not self.steps.detached:
            self._watch_backward()

    def order_name(self, *, partner: bool = False) -> str:
        """Return the name from which all nodes derive the order of the data.

        partner: return the name for a second data set, which is read together with the first.
        """
        return self.host.run_id + "/partner" * partner

    def compare_data(self, data: Any, loader: DataLoader[Any] | None) -> None:
        """On rank 0, let the nodes compare a few samples of a data set that is read with gradients enabled."""
        if not (self.steps.detached or self.host.rank.index) and torch.is_grad_enabled():
            self._data_watch.pass_begins(data, loader)

    def shard(self, stream: Iterable[Any], batch_size: int | None) -> Shard:
        """Return this node's part of a stream; `Shard` explains `batch_size`."""
        if self.host.rank.count > 1:
            raise ConfigError(
                "a node with several ranks cannot divide a stream: use a data set with a length, or --per-gpu. Or "
                "call only adpsgd_node.join(..., batch_size=...), without node.loader, a callback or --auto, and give "
                "each rank of each node its own part of the stream"
            )
        return Shard(stream, self.stream_position(), batch_size)

    def stream_position(self) -> SharedStreamPosition:
        """Return what tells the readers of streams which rows are this node's."""
        host = self.host
        self.position = self.position or SharedStreamPosition(
            host.source.place,
            host.source.position,
            lambda: host.header.stopping if host.stops_alone else self._run().ended,
            synchronous=not host.stops_alone,
            header=host.header,
        )
        return self.position

    def begin(
        self, order: Order | None, form: PassForm, shown_epoch: int = 0, *, jumps: bool = False
    ) -> Drawing | None:
        """Begin a pass over the training data or over a stream, and return the object that draws its batches.

        Returns None for a pass that the nodes do not share, and that therefore has all batches: a pass without
        gradients, over other data, or after the script has detached the node.

        order: the order of the data; None for a stream.
        shown_epoch: the argument of the script's last call of `set_epoch`.
        jumps: the loop counts no epochs, so the pass can go straight to the run's epoch.
        """
        if not torch.is_grad_enabled() or (self.steps.detached and not self.is_finished):
            return None
        if self.pass_watcher is not None and self.passes.current is not None:
            self.pass_watcher.note(self.passes.current)
        rest = self.passes.shape
        # If the next pass is as short as the supposed rest of an epoch, the data itself has shrunk.
        if isinstance(rest, RestOrder) and order is not None and order.size in (rest.size, rest.rest_size):
            self._expect(order)
        if order is not None and not self.passes.is_training_data(order.size):
            self.check.other_pass(order.size)
            return None
        if (
            self.steps.no_op
            and not self.steps.detached
            and not self.driver.asks_to_stop
            and self.epoch_ends.may_finish()
        ):
            # Or else the other nodes would wait until this loop has skipped all its epochs.
            self.driver.finish(FinishReason.RUN_ENDED)
        self.passes.jumps = jumps or self.driver.jumps_to_epoch()
        if order is not None and not self.passes.trained and not self.steps.detached:
            self._begin_first_pass(order, shown_epoch)
        this = self.passes.begin(order, form, self._run(), jumps=self.passes.jumps)
        self._drawings = [
            drawing for drawing in self._drawings if drawing.this is self.passes.current or not drawing.this.closed
        ]
        if self.way.is_backward_only:
            self._drawings.append(WholeDrawing(self.passes, this, order, self.host.source, lambda: self.steps.made > 0))
        else:
            self._drawings.append(Drawing(self.passes, this, order, self.host.source))
        return self._drawings[-1]

    @property
    def latest_drawing(self) -> Drawing | None:
        return self._drawings[-1] if self._drawings else None

    def partner(self, order: Order, data: Any) -> Drawing | None:
        """Return the drawing of the pass over other data that a new pass goes along with, as in `zip`; else None."""
        partner = self.passes.partner(order, data) if torch.is_grad_enabled() else None
        return next((one for one in self._drawings if one.this is partner), None)

    def goes_on(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch.

        Raises `SystemExit` if the node leaves the run, unless the loop asks `should_stop`, and so ends by itself.
        """
        if self.dry_cost is not None and ITERATIONS.is_on:
            self.dry_cost.end()
        more = self._has_batch(drawing)
        if not drawing.this.taken:
            self.driver.before_first_batch(drawing.this)
            self._before_first_batch(drawing.this)
        elif self.host.header.save_state > self.memory.request:
            self.remember(None)
        if not self.driver.asks_to_stop:
            self.host.between_batches()
        return more

    def between_batches(self) -> None:
        """Do what `goes_on` does, before a batch that is only a copy."""
        if self.host.header.save_state > self.memory.request:
            self.remember(None)
        self.host.between_batches()

    def end_pass(self, this: Pass) -> None:
        """End a pass that has had all its iterations; see `Passes.leave_ends_to`."""
        if not this.closed:
            self.passes.exhaust(this)
            if this is self.passes.current:
                self._pass_ended(this)
        self.between_batches()

    def leave_epoch(self, this: Pass) -> None:
        """End a skipped pass without a step, as the script leaves its epoch. Raises `SystemExit` if the node leaves."""
        self.host.between_batches()
        self.passes.leave_epoch(this)
        self.no_ops.abandon_step()

    def took_last_batch(self) -> bool:
        """Return whether the training pass has no further batch; always False for a stream."""
        drawing = next((one for one in self._drawings if one.this is self.passes.current), None)
        return drawing is not None and drawing.this.shape is not None and not self._has_batch(drawing)

    def batches(
        self, order: Callable[..., Order], form: PassForm, shown_epoch: int, *, jumps: bool | None = False
    ) -> Iterator[Any]:
        """Yield the indices of each batch of a pass, for a loader of which only the sampler is ours.

        Nothing shows when the script takes a batch from such a loader, so a batch counts as taken when it is drawn.

        order: returns the order of the data, as `AssignedLoader.order` does.
        jumps: see `begin`. With None, the loop jumps if it has asked `should_stop` before its first training pass, as
            such a loop counts no epochs.
        """
        if (partner := self.partner(order(), form.data)) is not None:
            yield from partner.indices(order(partner=True))
            return
        jumps = (self.passes.jumps if self.passes.trained else self.driver.asks_to_stop) if jumps is None else jumps
        if (drawing := self.begin(order(), form, shown_epoch, jumps=jumps)) is None:
            place = self.host.source.place() if torch.is_grad_enabled() else None
            yield from order().whole(self.passes.epoch + 1, place or ALONE)
            return
        try:
            while self._has_batch(drawing):
                self.memory.is_due |= not drawing.this.taken
                drawing.take()
                yield order().indices(drawing.this.batches[drawing.this.taken - 1].spans)
        finally:
            self.passes.leave(drawing.this)

    def release_samples(self) -> None:
        """Release this node's samples to other nodes until its next real batch, as the script is far behind."""
        if (assigned := self.host.source.assigned) is not None and (shape := self.passes.shape) is not None:
            assigned.want(shape.size, 0, shape.group)
            assigned.release()

    def close_pass_watcher(self) -> None:
        if self.pass_watcher is not None:
            self.pass_watcher.close()
            self.pass_watcher = None

    def _has_batch(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch, and prepare for that batch or for the end of the pass."""
        this, was_closed = drawing.this, drawing.this.closed
        unproven = not (self.steps.made or self.steps.detached) and self.no_ops.rate_is_unproven()
        probes = self.steps.tried == 1 and not this.after_end and unproven
        if drawing.goes_on(probes=probes):
            no_op = this.after_end or (this.shape is not None and this.batches[this.taken].kind is Kind.NO_OP)
            # Even for a no-op step, the forward pass changes buffers such as BatchNorm's statistics.
            if (no_op or unproven) and not (self.no_ops.buffers.are_kept and this.taken):
                self.no_ops.buffers.keep()
            return True
        if this is self.passes.current and not was_closed:
            self._pass_ended(this)
        return False

    def _pass_ended(self, this: Pass) -> None:
        self.pass_ended_at = time.monotonic()
        if this.no_op:
            self.no_ops.settle_buffers(undo=True)  # for batches that have followed the last step
            if self.no_ops.is_due:  # the no-op step that is due comes in the next pass
                self.no_ops.buffers.keep()
        self.epoch_ends.agree(this)
        self.check.pass_ended(this)
        self.driver.pass_ended()
        if self.driver.last_pass_has_ended and not self.steps.detached:
            mark_ended(self.host.header)

    def _before_first_batch(self, this: Pass) -> None:
        """Update the script's memory if this pass follows the training pass, whose epoch is then complete."""
        if (last := self.passes.current) is not None and last.closed and not self.driver.pass_is_elsewhere:
            if self.memory.is_watching and not (this.no_op or this.after_end or self.no_ops.is_due):
                self.memory.before_training_pass(this.epoch)
            self.remember(this.epoch)

    def _expect(self, order: Order) -> None:
        """Make `order` that of the training's epochs."""
        self.passes.expect(order)
        if not self.steps.detached:
            self.host.header.order_digest = order.digest

    def _begin_first_pass(self, order: Order, shown: int) -> None:
        """Put the loop at the epoch at which it begins. shown: the argument of the last call of `set_epoch`."""
        self._expect(order)
        self.rates.begin(replays=not self.passes.jumps)
        self.driver.start(shown, jumps=self.passes.jumps)
        if not math.isclose(self.training.dataset_size or order.size, order.size, rel_tol=0.01):
            self.check.warn(
                f"join() was given dataset_size={self.training.dataset_size}, but an epoch of the loader has "
                f"{order.size} samples, so --epochs counts other epochs than the script: remove dataset_size"
            )

    def _watch_backward(self) -> None:
        """Register the hooks by which backward passes are counted.

        Both the first and the last trained parameter of each optimizer get a hook, as a parameter may be unused.
        """
        for number, optimizer in enumerate(self.training.optimizers):
            trained = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
            for parameter in {id(one): one for one in (*trained[:1], *trained[-1:])}.values():
                hook = functools.partial(self._on_gradient, number, id(parameter))
                self._gradient_hooks.append(parameter.register_post_accumulate_grad_hook(hook))

    def _on_gradient(self, optimizer: int, parameter: int, _: torch.Tensor) -> None:
        """Note that a watched parameter, given by its `id` and the index of its optimizer, has got a gradient."""
        self.passes.gradient(optimizer, parameter)
        if (this := self.passes.current) is not None and this.closed and self.no_ops.buffers.are_kept and this.no_op:
            self.no_ops.buffers.restore()  # a wrapper had read this batch ahead, and no step may follow it

    def remove_hooks(self) -> None:
        while self._gradient_hooks:
            self._gradient_hooks.pop().remove()
