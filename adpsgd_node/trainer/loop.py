"""Follow a script's own training loop, so that it runs as on one machine: its passes, steps, rates and random numbers.

The state machine in `core/loop` decides. This module gives it the events that torch's loaders and hooks report, and
connects it to the node: `data/drawing.py` draws the batches, and `rate/rates.py` sets the learning rates.
"""

from __future__ import annotations

import functools
import itertools
import math
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader

from adpsgd_node.core.assignment.data_sums import DataSums
from adpsgd_node.core.loop.passes import Kind, Ledger, Passes, PassForm
from adpsgd_node.core.loop.steps import RunSteps, Steps
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank, Header
from adpsgd_node.trainer.checkpoint.optimizer_state import last_step_of
from adpsgd_node.trainer.data.data_sums import FirstBatches, read_sums
from adpsgd_node.trainer.data.drawing import Drawing, Source
from adpsgd_node.trainer.data.order import ALONE, Order
from adpsgd_node.trainer.data.seeds import Agree, seed_of
from adpsgd_node.trainer.data.shard import Shard, SharedRunPosition
from adpsgd_node.trainer.hook import StepHooks
from adpsgd_node.trainer.model.buffers import KeptBuffers
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.randomness import own_seed, seed_all, set_random_states
from adpsgd_node.trainer.rate.rates import Rates
from adpsgd_node.trainer.script_log import mark_ended
from adpsgd_node.trainer.step_check import StepCheck
from adpsgd_node.trainer.training import Restored, Training

BEGINNING = 0.01
"""Part of a run within which a schedule still has about its first rate."""
MEASURED_STEPS = 8
"""Steps after which `--steps` is converted to samples, even if no two of them in a row had the same size."""

_earlier_epochs: weakref.WeakKeyDictionary[torch.nn.Module, int] = weakref.WeakKeyDictionary()
"""Epochs that a model has had under a node that the script has detached."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopHost:
    """What a loop needs of its node."""

    source: Source
    progress: Callable[[], Progress]
    count: Callable[[int], None]
    """Adds samples to those of this node between two steps."""
    header: Header
    run_id: str
    seed: int
    """Differs by node."""
    order_seed: Agree
    """Returns the seed of the order of the data, which is the same on all nodes."""
    compare_data: Callable[[DataSums], None]
    """Has the daemon compare the sums of the training set with those of other nodes."""
    rank: DataParallelRank
    """This process's place among the ranks of the node."""
    target_steps: int
    """The value of `--steps`; 0: not given."""
    stops_alone: bool
    """False if all nodes step together, and so must stop together."""
    between_batches: Callable[[], None]
    """Does what `should_stop` does for a loop that does not ask it; raises `SystemExit` if the node leaves."""
    finish: Callable[[], object]


class Loop:
    """The training loop of one script, from `join` on."""

    def __init__(self, training: Training, host: LoopHost, restored: Restored) -> None:
        assigned = host.source.assigned
        ledger = Ledger(
            use=assigned.use if assigned else _nothing,
            put_back=assigned.put_back if assigned else _nothing,
            release=assigned.release if assigned else _nothing,
            count=self._count,
        )
        self.passes = Passes(ledger, training.dataset_size or 0, _earlier_epochs.pop(training.model, 0))
        self.steps = Steps(self.passes, training.batch_size if training.batch_size > 1 else 0)
        self.rank, self.progress, self.run = host.rank, host.progress, host.source.run
        self.check = StepCheck(self.steps, self.run, lambda: self.progress().nodes)
        self.resumed_at: int | None = None
        """The epoch at which a framework's loop begins; None: it is inferred."""
        self.on_pass_end: Callable[[], None] = _nothing
        """Called when a loader has ended a pass."""
        self._training, self._host, self._restored = training, host, restored
        self._drawings: list[Drawing] = []
        """Those of the training pass, and of passes that have begun later and are still open."""
        self._jumps = self._counts_steps = False
        """Whether the loop has no passes for trained epochs, and whether that is because it runs over `node.steps`."""
        self._epoch_by_steps = False
        """Whether the first step is to show at which epoch the script has resumed."""
        self._finished = False
        self.order_seed, self._data_compared = host.order_seed, False
        self._target_is_set = False
        """Whether `--steps` needs no further conversion to samples."""
        self._buffers = KeptBuffers(training.model)
        last_step = last_step_of(training.optimizers[0])
        self.check.epoch_before_restart = last_step.epoch if last_step else 0
        self._pass_ended_at, self._pause_s = 0.0, last_step.pause_s if last_step else 0.0
        """When the latest training pass ended, and the seconds between the two passes before."""
        self._position: SharedRunPosition | None = None
        self._first_batches: FirstBatches | None = None
        self._seeds = itertools.count()
        self._handles: list[Any] = []
        self.rates = Rates(training, restored, self.steps, self.run, self.check.warn)

    # The data

    @property
    def rank_batch_size(self) -> int:
        """Samples in a usual step of this rank, as far as is known."""
        return max(1, self.steps.usual_samples() // self.rank.count)

    @property
    def epoch_samples(self) -> int:
        """Samples in an epoch; 0: not known."""
        return self.passes.epoch_samples

    @property
    def skipping(self) -> bool:
        """Whether the latest training pass was for an epoch that the run had trained already."""
        return self.steps.skipping(self.run())

    @property
    def last_pass_has_ended(self) -> bool:
        """Whether the latest training pass has yielded all its batches, and the run ends with it or has ended."""
        this, run = self.passes.current, self.run()
        if this is None or not this.exhausted:
            return False
        return run.ended or (this.shape is not None and 0 < run.target <= (this.epoch + 1) * this.shape.size)

    def add_data(self, size: int) -> None:
        """Note that the script has a loader or sampler with epochs of so many samples; 0: a stream."""
        self.passes.add_data(size)
        if not self._handles and not self.steps.detached:
            self._watch_backward()

    def order_name(self, *, partner: bool = False) -> str:
        """Return the name from which all nodes derive the order of the data; partner: of a second data set."""
        return self._host.run_id + "/partner" * partner

    def compare_data(self, data: Any, loader: DataLoader[Any] | None) -> None:
        """Have the nodes compare a few samples of the first data set that is read with gradients enabled."""
        if not (self._data_compared or self.steps.detached or self.rank.index) and torch.is_grad_enabled():
            self._data_compared = True
            self._host.compare_data(read_sums(data, loader))

    def new_seed(self) -> int:
        """Return a seed that no other node, rank or earlier start of this script has."""
        return seed_of(self._host.seed, self.rank.index, self.progress().samples, next(self._seeds))

    def shard(self, stream: Iterable[Any], batch_size: int | None) -> Shard:
        """Return this node's part of a stream. batch_size: see `Shard`."""
        host = self._host
        if self.rank.count > 1:
            raise ConfigError(
                "a node with several ranks cannot divide a stream: give each rank its part of the stream, for example "
                "by datasets.distributed.split_dataset_by_node(stream, rank, world_size), or use a data set with a "
                "length"
            )
        self._position = self._position or SharedRunPosition(
            host.source.place,
            host.source.position,
            lambda: host.header.stopping if host.stops_alone else self.run().ended,
            synchronous=not host.stops_alone,
        )
        return Shard(stream, self._position, batch_size)

    def begin(
        self, order: Order | None, form: PassForm, shown_epoch: int = 0, *, jumps: bool = False
    ) -> Drawing | None:
        """Begin a pass over the training data, or over a stream. None: this is no such pass, so it has all batches.

        shown_epoch: the script's last argument of `set_epoch`. jumps: see `Passes.begin`.
        """
        if not torch.is_grad_enabled() or (self.steps.detached and not self._finished):
            return None
        if order is not None and not self.passes.is_training_data(order.size):
            self.check.other_pass(order.size)
            return None
        if self.steps.no_op and not self.steps.detached and not self.check.asks_to_stop and self.run().ended:
            self._host.finish()  # else the other nodes would wait until this loop has skipped all its epochs
        self._jumps = jumps or self._counts_steps
        if order is not None and not self.passes.trained and not self.steps.detached:
            self._find_first_epoch(order, shown_epoch)
        this = self.passes.begin(order, form, self.run(), jumps=self._jumps)
        self._drawings = [one for one in self._drawings if one.this is self.passes.current or not one.this.closed]
        self._drawings.append(Drawing(self.passes, this, order, self._host.source))
        return self._drawings[-1]

    def partner(self, order: Order, data: Any) -> Drawing | None:
        """Return the pass over other data that a new pass goes along with, as in `zip`; None: there is none."""
        partner = self.passes.partner(order, data) if torch.is_grad_enabled() else None
        return next((one for one in self._drawings if one.this is partner), None)

    def goes_on(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch. Raises `SystemExit` if the node leaves, unless the loop asks."""
        more = self._has_batch(drawing)
        if not self.check.asks_to_stop:
            self._host.between_batches()
        return more

    def took_last_batch(self) -> bool:
        """Return whether the training pass over data with indices has no further batch."""
        drawing = next((one for one in self._drawings if one.this is self.passes.current), None)
        return drawing is not None and drawing.this.shape is not None and not self._has_batch(drawing)

    def batches(
        self, order: Callable[..., Order], form: PassForm, shown_epoch: int, *, jumps: bool | None = False
    ) -> Iterator[Any]:
        """Yield the indices of a pass for a loader that is not watched, so that batches count as taken when drawn.

        order: as `AssignedLoader.order`. jumps: None: if the loop asks `should_stop`, and so counts no epochs.
        """
        if (partner := self.partner(order(), form.data)) is not None:
            yield from partner.indices(order(partner=True))
            return
        jumps = (self._jumps if self.passes.trained else self.check.asks_to_stop) if jumps is None else jumps
        if (drawing := self.begin(order(), form, shown_epoch, jumps=jumps)) is None:
            place = self._host.source.place() if torch.is_grad_enabled() else None
            yield from order().whole(self.passes.epoch + 1, place or ALONE)
            return
        try:
            while self._has_batch(drawing):
                drawing.take()
                yield order().indices(drawing.this.batches[drawing.this.taken - 1].spans)
        finally:
            self.passes.leave(drawing.this)

    # The steps

    def numbered_steps(self, count: int) -> Iterator[int]:
        """Yield the run's step before each step of the script, until the run ends; see `Node.steps`."""
        self._counts_steps = self._target_is_set = self.rates.by_progress = self.check.asks_to_stop = True
        count, step, header = self._host.target_steps or count, -1, self._host.header
        while True:
            run, earlier = self.run(), header.script_target  # the daemon may not have read the newest target yet
            reached, target = self.steps.place(count, run)
            # If steps differ in size, the target is an estimate. It is renewed more often toward the end.
            is_off = abs(target - header.script_target) > (target - run.progress) / 10 or self.passes.shape is not None
            if (self.steps.made or not self.passes.sizes) and is_off:  # else the first step shows its samples
                self._set_target(target)
            step = max(step + (not self.steps.no_op), reached, 0)
            self._host.between_batches()
            if self.run().ended or (step >= count and self.run().target in (0, earlier, header.script_target)):
                return
            yield step

    def suggest_target(self, samples: int) -> None:
        """Make the length of a framework's training the run's target, unless an option gives one."""
        self._target_is_set = True
        self._set_target(self.steps.samples_at(self._host.target_steps) if self._host.target_steps else samples)

    def run_steps(self) -> RunSteps | None:
        """Return the run's progress and length in steps of one machine; None without a target."""
        if not (run := self.run()).target:
            return None
        return RunSteps(self.steps.steps_at(run.progress), self.steps.steps_at(run.target - 1) + 1)

    def begin_step(self) -> bool:
        """Prepare for the first optimizer step of a round; return whether the round is a no-op."""
        steps, passes = self.steps, self.passes
        if steps.detached:
            steps.begin()
            return steps.no_op
        self.rates.begin(replays=False)
        steps.begin(no_op=self._rate_is_unproven())
        if steps.tried and self._epoch_by_steps and passes.shape is not None:
            epoch = round(self.rates.resumed_at_step() / steps.steps_at(passes.shape.size))
            passes.start_at(min(passes.first_epoch, epoch), resumed=True)
            self._epoch_by_steps = False
        if first_of_pass := passes.current is not None and not passes.current.stepped:
            self._pause_s = time.monotonic() - self._pass_ended_at if self._pass_ended_at else self._pause_s
        self.check.by_framework = self.resumed_at is not None
        self.check.before_step(passes.step_under_way(), self._pause_s)
        self.rates.before_step(self.progress().nodes, first_of_pass=first_of_pass)
        return steps.no_op

    def end_step(self) -> int:
        """Count the round that has ended; return its samples."""
        batches, is_first = self.passes.step_under_way(), not self.steps.tried
        samples = self.steps.end()
        self._settle_buffers(undo=self.steps.no_op)
        self.check.after_step(batches)
        if self.steps.detached:
            return 0
        if is_first:
            self._after_first_step(from_pass=batches is not None)
        elif self._first_batches is not None:
            self._first_batches.after_step()
        self.rates.after_step(self._pause_s)
        if batches and not self.steps.no_op:
            self._host.header.samples_taken += sum(batch.samples for batch in batches)
        return samples

    def stepped(self) -> None:
        """Do what needs the run's progress with the last step in it; called after no-op steps, too."""
        if self._position is not None and not self.steps.no_op:
            self._position.update(stepped=True)
        count = self._host.target_steps
        # The run keeps the first target that it gets, and a first step may be short, or long after an overflow.
        is_known = self.passes.step_size_is_known or (self.steps.batch_size and not self.passes.sizes)
        if count and not self._target_is_set and (is_known or self.steps.made >= min(count, MEASURED_STEPS)):
            self._target_is_set = True
            self._set_target(self.steps.place(count, self.run())[1])

    def finish(self) -> None:
        """Count what is left of the last pass. Raises `ConfigError` if the loop has ended before it had caught up."""
        self.passes.finish()
        self.check.loop_ended()

    def hand_over(self) -> None:
        """Let a further loop over the same model go on with the next epoch, if this one has ended with an epoch."""
        if self.passes.current is not None and self.passes.current.exhausted:
            _earlier_epochs[self._training.model] = self.passes.epoch + 1

    def close(self, *, finished: bool) -> None:
        """Stop following. finished: the model is the run's final one, which steps on the loader must not change."""
        self.steps.detach()
        self._settle_buffers(undo=False)  # the model may have got its final values
        self._finished = finished and bool(self.passes.sizes)
        if self._first_batches is not None:
            self._first_batches.close()
        if self._finished:
            optimizers, counted = self._training.optimizers, self._training.counted_index
            StepHooks(optimizers, _nothing, self.end_step, begin=self.begin_step, counted_index=counted)
        else:
            for handle in self._handles:
                handle.remove()

    def _has_batch(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch, and prepare for that batch or for the end of the pass."""
        this, was_closed = drawing.this, drawing.this.closed
        unproven = not self.steps.detached and self._rate_is_unproven()
        if drawing.goes_on(probes=self.steps.tried == 1 and not this.after_end and unproven):
            no_op = this.after_end or (this.shape is not None and this.batches[this.taken].kind is Kind.NO_OP)
            if (no_op or unproven) and not (self._buffers and this.taken):
                self._buffers.keep()
            return True
        if this is self.passes.current and not was_closed:
            self._pass_ended_at = time.monotonic()
            if this.no_op:
                self._settle_buffers(undo=True)  # for batches that have followed the last step
            self.check.pass_ended(this)
            if self.last_pass_has_ended and not self.steps.detached:
                mark_ended(self._host.header)
        return False

    def _rate_is_unproven(self) -> bool:
        """Return whether a step would have to guess the rate of a run that has begun. Such a step is a no-op."""
        if self.steps.made or self.steps.tried > 1 or not self.rates.unproven:
            return False
        run = self.run()
        return self.steps.of_others(run) - self.passes.origin > BEGINNING * (run.target or self.epoch_samples)

    def _settle_buffers(self, *, undo: bool) -> None:
        """Undo what no-op batches have done to the buffers, if asked; keep a copy only while such batches follow."""
        if undo:
            self._buffers.restore()
        this = self.passes.current
        if this is not None and this.no_op and this.pending:
            self._buffers.keep()
        else:
            self._buffers.forget()

    def _set_target(self, samples: int) -> None:
        if not self.steps.detached and self._host.header.script_target != samples:
            self._host.header.script_target = samples
            self._host.count(0)  # wakes the daemon

    def _count(self, samples: int) -> None:
        """Count samples that belong to no step, such as those that `drop_last` leaves out."""
        self.steps.add(samples)
        self._host.count(samples)

    def _find_first_epoch(self, order: Order, shown: int) -> None:
        """Find the epoch at which the script's loop begins. shown: its last argument of `set_epoch`."""
        self._host.header.order_digest = order.digest
        self.passes.expect(order)
        self.rates.begin(replays=not self._jumps)
        run, scheduled = self.run().progress // order.size, self.rates.resumed_at()
        resumed = bool(scheduled or self._restored.by_script)
        if self.resumed_at is not None:
            first = self.resumed_at
        elif self.passes.earlier_epochs:
            first, resumed = self.passes.earlier_epochs, False
        elif 0 < scheduled <= run + 1:
            first = scheduled
        elif shown > 1 or (shown and resumed):  # a new loop may count from 1
            first = shown
        else:
            first, self._epoch_by_steps = run if resumed else 0, scheduled > 0
            if run and resumed and not scheduled and not self._jumps:
                self.check.warn(
                    "the script has resumed from a checkpoint of its own, but does not show at which epoch, so it is "
                    f"taken to be in the run's epoch {run}: restore its scheduler, too, or call "
                    "set_epoch(epoch) before each pass, on a DistributedSampler or on the result of node.loader(loader)"
                )
        self.passes.start_at(max(min(first, run), self.passes.earlier_epochs), resumed=resumed)
        if not math.isclose(self._training.dataset_size or order.size, order.size, rel_tol=0.01):
            self.check.warn(
                f"join() was given dataset_size={self._training.dataset_size}, but an epoch of the loader has "
                f"{order.size} samples, so --epochs counts other epochs than the script: remove dataset_size"
            )

    def _after_first_step(self, *, from_pass: bool) -> None:
        """Give the script random numbers of its own; by now it has made all that must be equal on all nodes."""
        if (saved := self._restored.random) is not None:
            set_random_states(saved)
        if saved is None or self.rank.index:
            seed_all(own_seed(self.new_seed(), self._host.header.step))
        if not from_pass and self._position is None and self.rank.index == 0:
            done = functools.partial(setattr, self._host.header, "batches_digest")
            self._first_batches = FirstBatches(self._training.model, done)
        counted = from_pass or self._training.batch_size_given or self.steps.set_by_script is not None
        counted = counted or self._counts_steps or self._host.target_steps > 0
        if not counted and self.run().target:
            self.check.warn(
                "adpsgd-node does not know the batch size, so each step counts as only one sample, and the run trains "
                "much longer than --samples or --epochs say: write loader = node.loader(loader), or pass "
                "join(..., batch_size=...)"
            )

    def _watch_backward(self) -> None:
        """Count backward passes by the first and last trained parameter of each optimizer: some may be unused."""
        for number, optimizer in enumerate(self._training.optimizers):
            trained = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
            for parameter in {id(one): one for one in (*trained[:1], *trained[-1:])}.values():
                hook = functools.partial(self._on_gradient, number)
                self._handles.append(parameter.register_post_accumulate_grad_hook(hook))

    def _on_gradient(self, optimizer: int, parameter: torch.Tensor) -> None:
        self.passes.gradient(optimizer, id(parameter))
        if self._buffers and (this := self.passes.current) is not None and this.no_op and this.closed:
            self._buffers.restore()  # a wrapper had read this batch ahead, and no step may follow it


def _nothing(*_: object) -> None:
    pass
