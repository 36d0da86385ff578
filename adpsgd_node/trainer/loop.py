"""Follow a script's own training loop, so that it runs as on one machine: its passes, steps, rates and random numbers.

A *pass* is one iteration of the script over its loader, and stands for this node's part of one epoch of the run. If the
run has trained that epoch already, as after a restart or a late start, the script *skips* it: the pass ends after a
*no-op step*, which changes nothing. A *round* is one step of each of the script's optimizers, and counts as one step.

The state machine in `core/loop` makes the decisions. This module gives it the events that torch's loaders and hooks
report, and connects it to the node: `data/drawing.py` draws the batches, and `rate/rates.py` sets the learning rates.
The loop's driver (`drivers/`) says where the training starts, what its target is, and when it ends.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

import torch
from torch.utils.data import DataLoader

from adpsgd_node.core.assignment.data_sums import DataSums
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.pace import spread_of
from adpsgd_node.core.loop.passes import Batch, Kind, Ledger, Pass, Passes, PassForm
from adpsgd_node.core.loop.steps import RunSteps, Steps, StepUnit
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank, Header, count_nodes
from adpsgd_node.resume.script_memory import MemoryHost, Point, ScriptMemory
from adpsgd_node.trainer.agreement.agreements import AgreementHost, Agreements
from adpsgd_node.trainer.checkpoint.optimizer_state import last_step_of
from adpsgd_node.trainer.data.chosen_batches import ChosenBatches
from adpsgd_node.trainer.data.data_watch import DataWatch
from adpsgd_node.trainer.data.drawing import Drawing, Source
from adpsgd_node.trainer.data.order import ALONE, Order
from adpsgd_node.trainer.data.prefetching import note_training
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.data.shard import Shard
from adpsgd_node.trainer.data.stray_batches import StrayBatches
from adpsgd_node.trainer.data.stream_position import SharedStreamPosition
from adpsgd_node.trainer.data.whole_drawing import WholeDrawing
from adpsgd_node.trainer.division import Division
from adpsgd_node.trainer.dry.cost import DryCost
from adpsgd_node.trainer.dry.held_weights import HeldWeights
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.model.buffers import KeptBuffers
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.random_numbers.randomness import own_seed, seed_all, set_random_states
from adpsgd_node.trainer.random_numbers.seeds import Agree, seed_of
from adpsgd_node.trainer.rate.plateau import Channel
from adpsgd_node.trainer.rate.rates import Rates
from adpsgd_node.trainer.rate.reference import OwnBatch
from adpsgd_node.trainer.reporting.script_log import mark_ended
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.reporting.unshared_time import UnsharedTime
from adpsgd_node.trainer.reporting.warning import inform, log_decision, warn
from adpsgd_node.trainer.script_place import ScriptPlace
from adpsgd_node.trainer.step_check import StepCheck
from adpsgd_node.trainer.training import Restored, Training
from adpsgd_node.trainer.validations import Validations
from adpsgd_node.trainer.way import Way

BEGINNING = 0.01
"""The first part of a run, as a fraction, in which a schedule still has about its initial rate."""
LONG_STRETCH = 64
"""So many times the pace's spread of no-op steps in a row show that the node has missed a part of the run."""

Driver = TypeVar("Driver", bound=LoopDriver)

_earlier_epochs: weakref.WeakKeyDictionary[torch.nn.Module, int] = weakref.WeakKeyDictionary()
"""For each model, the epochs that it has trained under a node that the script has detached; see `Loop.hand_over`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopHost:
    """What a loop needs of its node."""

    source: Source
    progress: Callable[[], Progress]
    count: Callable[[int], None]
    """Adds samples that belong to no step to this node's count, and wakes the daemon."""
    header: Header
    view: Header
    """The header as this rank sees it; see `Node`."""
    plateau: Channel
    run_id: str
    seed: int
    """A seed that differs between nodes."""
    order_seed: Agree
    """Returns the seed of the order of the data, which is the same on all nodes."""
    compare_data: Callable[[DataSums], None]
    """Asks the daemon to compare sums over a few samples of the training set with those of other nodes."""
    rank: DataParallelRank
    """This process's place among the ranks of the node."""
    target_steps: int
    target_epochs: int
    """The values of `--steps` and `--epochs`; 0 for an option that is not given."""
    stops_alone: bool
    """Whether this node may stop at a step of its own. False with allreduce, where all nodes step and stop together."""
    between_batches: Callable[[], None]
    """Saves a requested state, for a loop that does not ask `should_stop`; raises `SystemExit` if the node leaves."""
    save_last_state: Callable[[], None]
    finish: Callable[[FinishReason], object]
    keeps_best: Callable[[], bool]
    """Returns whether the script's last evaluation may still choose the run's model."""
    vote_to_end: Callable[[], None]
    script_folder: str
    """See `Attached.script_folder`."""
    agreement: AgreementHost
    number: int = 1
    """The number of this training among the script's."""


class ChangedLoader(Protocol):
    def release(self) -> None:
        """Make the script's loader as it was before the node has changed it."""


class LoopListener(Protocol):
    """What `--auto` hears of a plain loop, to report its loss and its pauses."""

    def round_ended(self, steps: Steps) -> None: ...

    def pass_ended(self) -> None: ...

    def before_finish(self) -> None: ...


class PassWatcher(Protocol):
    """What `--auto` hears of the training passes of any loop, also a Trainer's."""

    def note(self, this: Pass) -> None: ...

    def close(self) -> None: ...


class UseWatcher(Protocol):
    """What `ModelUses` hears of a loop that makes all its iterations."""

    is_in_pause: bool
    """Whether the script has used its model since its last step."""
    has_common_buffers: bool
    """Whether the final model has one node's values in the buffers that nodes do not average."""

    def ahead_of_use(self) -> None:
        """Note the end of an epoch, after which the script may use its model. All ranks call this."""

    def end_pause(self) -> None:
        """Give the script its own weights back, as it trains on."""

    def has_unseen(self) -> bool: ...

    def close(self) -> None: ...


class Loop:
    """The training loop of one script, from `join` on.

    Loaders call `begin` for each pass and `goes_on` for each batch. The node calls `begin_step`, `end_step` and
    `stepped` for each round of optimizer steps.
    """

    def __init__(
        self, training: Training, host: LoopHost, restored: Restored, first_driver: Callable[[Loop], LoopDriver]
    ) -> None:
        note_training()
        assigned = host.source.assigned
        ledger = Ledger(
            use=assigned.use if assigned else _nothing,
            put_back=assigned.put_back if assigned else _nothing,
            release=assigned.release if assigned else _nothing,
            count=self._count,
        )
        self.passes = Passes(ledger, training.dataset_size or 0, _earlier_epochs.pop(training.model, 0))
        self.steps = Steps(self.passes, training.batch_size if training.batch_size > 1 else 0)
        self.steps.unit = StepUnit.REFERENCE_BATCH if host.target_steps else StepUnit.LOCAL_BATCH
        self.division = Division(self.steps, host.header, host.view, functools.partial(host.count, 0))
        self.own_batch = OwnBatch(training, self.steps, host.header, host.view)
        self.rank, self.progress, self.run = host.rank, host.progress, host.source.run
        self.host, self.restored = host, restored
        self.way = Way(training, self.steps, host.header, self.run, self.on_all_ranks, host.save_last_state)
        self.place = ScriptPlace(self.steps, host.header, host.view, host.progress)
        self.place.watch_saves(host.script_folder, training.fingerprint, restored.saved_epochs)
        self.driver = first_driver(self)
        """Owns the loop's start, target and end; see `drive_by`."""
        self.listener: LoopListener | None = None
        self.pass_watcher: PassWatcher | None = None
        self.summarize: Callable[[bool], int] | None = None
        """Updates the summary of `--auto`, given whether the loop is over; returns the steps until the next call."""
        self._summary_step = 0
        self.check = StepCheck(self.steps, self.run, self.nodes, self.driver, host.header, lambda: self.memory.has_past)
        self.unshared_time = UnsharedTime(host.header)
        self._dry_cost: DryCost | None = None
        self.has_all_iterations = False
        """Whether the script makes the steps of other nodes, too, as dry ones; see `trainer/dry`."""
        self.validations = Validations(ITERATIONS.evaluations)
        self.has_fallen_behind = False
        """Whether the script has been far behind the run since its last real step, and so validates an old model."""
        self.defers_stop = False
        """Whether a node that leaves lets the script end its round first, so that a restart can go on from there."""
        self.stops_alone, self.has_donor = host.stops_alone, restored.has_donor
        self.expects_reference = restored.expects_reference
        self._skips_step = self._catches_up = False
        """`_skips_step`: whether the next step is a no-op; `_catches_up`: whether that is as the script is behind."""
        self._decisions = itertools.count(2)  # `begin_at` has the key with 1
        self.training = training
        self._drawings: list[Drawing] = []
        """The objects that draw the batches of the training pass, and of later passes that are still open."""
        self._jumps = False
        """Whether the loop goes straight to the run's epoch, without a pass for each epoch before it."""
        self._finished = False
        """Whether the model is the run's final one, and further steps on the script's loader must be no-op steps."""
        self.order_seed = host.order_seed
        self._data_watch = DataWatch(host.compare_data)
        self._buffers = KeptBuffers(training.model)
        """A copy of buffers such as BatchNorm's statistics, to undo what the forward passes of no-op batches change."""
        exchanged = (entry.tensor for entry in training.guard.inventory.exchanged)
        self._weights = HeldWeights(
            [one for one in exchanged if isinstance(one, torch.nn.Parameter)], training.optimizers
        )
        self._no_ops_in_a_row = 0
        last_step = last_step_of(training.optimizers[0])
        self.check.epoch_before_restart = last_step.epoch if last_step else 0
        self._pass_ended_at, self._pause_s = 0.0, last_step.pause_s if last_step else 0.0
        """`_pass_ended_at`: when the latest training pass ended; 0 if none has.

        `_pause_s`: the latest time between two training passes, which is about what skipping an epoch takes.
        """
        self._position: SharedStreamPosition | None = None
        """The run's progress in memory that DataLoader workers can read; None unless the script reads a stream."""
        self._first_batches: ChosenBatches | None = None
        """Digests the first batches of a script that chooses its batches itself, so that nodes can compare them."""
        self._stray_batches: StrayBatches | None = None
        """The same for an unchanged script with a loader, from its first step without a new batch of a pass."""
        self._seeds = itertools.count()
        self._handles: list[Any] = []
        self.changed_loaders = weakref.WeakSet[ChangedLoader]()
        self.rates = Rates(training, restored, self.steps, self.run, self.check, host.plateau, self.nodes)
        self.memory = ScriptMemory(self._memory_host())
        self.agreement = Agreements(host.agreement, self.on_all_ranks)
        self.uses: UseWatcher | None = None
        self.restore_final_tensors: Callable[[], None] | None = None
        """Undoes what an iteration after the node's end does to the tensors of `ChangedTensors`."""
        """None if the nodes agree only after each pass, or never."""
        self._awaits_pass_end = False
        """Whether an agreement may follow the training pass."""

    def drive_by(self, driver: Driver) -> Driver:
        """Replace the loop's driver, once the script has shown which kind of loop it has. Return the new driver."""
        driver.take_over(self.driver)
        self.driver = self.check.driver = driver
        return driver

    def make_all_iterations(self) -> None:
        """Note that the script's own counters and schedulers are right, as it makes the steps of other nodes, too."""
        self.has_all_iterations = self.check.has_all_iterations = self.rates.has_all_iterations = True
        parameter = self.training.optimizers[0].param_groups[0]["params"][0]
        self._dry_cost = DryCost(self.host.header, parameter.device, lambda: ITERATIONS.calls.computed_s)
        ITERATIONS.on_begin, ITERATIONS.on_new_module = self._begin_iteration, self.training.called.note

    @property
    def _is_between_real_steps(self) -> bool:
        """False while a node catches up with the run, and after its end. `UnsharedTime` has the dry steps there."""
        return self.steps.made > 0 and not self.steps.detached

    def _begin_iteration(self, is_dry: bool) -> None:
        assert self._dry_cost is not None, "see `make_all_iterations`"
        # A validation may follow a look at the training data, and several ranks cannot get its model a second time.
        if self.uses is not None and self.uses.is_in_pause and not (is_dry or ITERATIONS.only_looks):
            self.uses.end_pause()
        if is_dry and self._is_between_real_steps and not self.rank.index:
            self._dry_cost.begin(in_block=ITERATIONS.in_block)
        else:
            self._dry_cost.end()

    def _end_dry_time(self) -> None:
        if self._dry_cost is not None and ITERATIONS.is_on:
            self._dry_cost.end()

    # The data

    @property
    def rank_batch_size(self) -> int:
        """Samples in a usual step of this rank, as far as is known."""
        return max(1, self.steps.usual_samples() // self.rank.count)

    @property
    def epoch_samples(self) -> int:
        """Samples in an epoch; 0 if the number is not known."""
        return self.passes.epoch_samples

    @property
    def skipping(self) -> bool:
        """Whether the script is in a part of its training that the run had trained already, such as an epoch."""
        return self.steps.skipping(self.run()) or (self._catches_up and not self.steps.detached)

    def nodes(self) -> int:
        """Return the number of nodes that train."""
        return count_nodes(self.host.view)

    @property
    def has_trained_alone(self) -> bool:
        """Whether no other node trains, or has made a step after the run's start or this node's own checkpoint."""
        progress, resumed = self.progress(), 0 if self.has_donor else self.place.earlier_steps
        return progress.nodes == 1 and progress.steps <= resumed + self.steps.made

    @property
    def is_leaving(self) -> bool:
        """Whether this node was told to leave the run."""
        return bool(self.host.view.leaving)

    @property
    def ends_with_its_stream(self) -> bool:
        """Whether only the end of a stream ends the loop, which therefore cannot train any extra samples."""
        this = self.passes.current
        is_counted = self.driver.has_counter or self.driver.asks_to_stop or self.driver.by_framework
        return this is not None and this.shape is None and not is_counted and is_unchanged()

    def add_data(self, size: int) -> None:
        """Note that the script has a loader or sampler with epochs of `size` samples; 0 means a stream."""
        self.passes.add_data(size)
        if not self._handles and not self.steps.detached:
            self._watch_backward()

    def order_name(self, *, partner: bool = False) -> str:
        """Return the name from which all nodes derive the order of the data.

        partner: return the name for a second data set, which is read together with the first.
        """
        return self.host.run_id + "/partner" * partner

    def compare_data(self, data: Any, loader: DataLoader[Any] | None) -> None:
        """On rank 0, let the nodes compare a few samples of a data set that is read with gradients enabled."""
        if not (self.steps.detached or self.rank.index) and torch.is_grad_enabled():
            self._data_watch.pass_begins(data, loader)

    def new_seed(self) -> int:
        """Return a seed that no other node, rank or earlier start of this script has."""
        return seed_of(self.host.seed, self.rank.index, self.progress().samples, next(self._seeds))

    def shard(self, stream: Iterable[Any], batch_size: int | None) -> Shard:
        """Return this node's part of a stream; `Shard` explains `batch_size`."""
        if self.rank.count > 1:
            raise ConfigError(
                "a node with several ranks cannot divide a stream: use a data set with a length, or --per-gpu. Or "
                "call only adpsgd_node.join(..., batch_size=...), without node.loader, a callback or --auto, and give "
                "each rank of each node its own part of the stream"
            )
        return Shard(stream, self.stream_position(), batch_size)

    def stream_position(self) -> SharedStreamPosition:
        """Return what tells the readers of streams which rows are this node's."""
        host = self.host
        self._position = self._position or SharedStreamPosition(
            host.source.place,
            host.source.position,
            lambda: host.header.stopping if host.stops_alone else self.run().ended,
            synchronous=not host.stops_alone,
            header=host.header,
        )
        return self._position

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
        if not torch.is_grad_enabled() or (self.steps.detached and not self._finished):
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
        if self.steps.no_op and not self.steps.detached and not self.driver.asks_to_stop and self.may_finish():
            # Or else the other nodes would wait until this loop has skipped all its epochs.
            self.driver.finish(FinishReason.RUN_ENDED)
        self._jumps = jumps or self.driver.jumps_to_epoch()
        if order is not None and not self.passes.trained and not self.steps.detached:
            self._begin_first_pass(order, shown_epoch)
        this = self.passes.begin(order, form, self.run(), jumps=self._jumps)
        self._drawings = [one for one in self._drawings if one.this is self.passes.current or not one.this.closed]
        if self.way.is_backward_only:
            self._drawings.append(WholeDrawing(self.passes, this, order, self.host.source, lambda: self.steps.made > 0))
        else:
            self._drawings.append(Drawing(self.passes, this, order, self.host.source))
        return self._drawings[-1]

    @property
    def latest_drawing(self) -> Drawing | None:
        return self._drawings[-1] if self._drawings else None

    def may_finish(self) -> bool:
        """Return whether the run has ended, and the script has validated all that the other scripts have kept."""
        return self.run().ended and (self.uses is None or self.is_leaving or not self.uses.has_unseen())

    def partner(self, order: Order, data: Any) -> Drawing | None:
        """Return the drawing of the pass over other data that a new pass goes along with, as in `zip`; else None."""
        partner = self.passes.partner(order, data) if torch.is_grad_enabled() else None
        return next((one for one in self._drawings if one.this is partner), None)

    def goes_on(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch.

        Raises `SystemExit` if the node leaves the run, unless the loop asks `should_stop`, and so ends by itself.
        """
        self._end_dry_time()
        more = self._has_batch(drawing)
        if not drawing.this.taken:
            self.driver.before_first_batch(drawing.this)
            self._before_first_batch(drawing.this)
        elif self.host.header.save_state > self.memory.request:
            self.remember()
        if not self.driver.asks_to_stop:
            self.host.between_batches()
        return more

    def between_batches(self) -> None:
        """Do what `goes_on` does, before a batch that is only a copy."""
        if self.host.header.save_state > self.memory.request:
            self.remember()
        self.host.between_batches()

    def end_pass(self, this: Pass) -> None:
        """End a pass that has had all its iterations; see `Passes.leave_ends_to`."""
        if not this.closed:
            self.passes.exhaust(this)
            if this is self.passes.current:
                self._pass_ended(this)
        self.between_batches()

    def made_last_step(self, this: Pass) -> None:
        """Agree on the epoch's model after the last step of a pass. A script may validate before the pass ends."""
        if self._awaits_pass_end:
            self._agree_on_epoch(this)

    @contextlib.contextmanager
    def replacing_weights(self) -> Iterator[None]:
        """Enclose the node's own change of the model between two steps, which is not to be undone or recorded."""
        if self._weights.are_held:
            self._weights.release()
        with self.driver.replacing_weights():
            yield
        if self._buffers.are_kept:  # the next step is a no-op, after which these are put back
            self._buffers.keep()

    def leave_epoch(self, this: Pass) -> None:
        """End a skipped pass without a step, as the script leaves its epoch. Raises `SystemExit` if the node leaves."""
        self.host.between_batches()
        self.passes.leave_epoch(this)
        self.abandon_step()

    def abandon_step(self) -> None:
        """Forget the step under way, as the script leaves that round of its loop."""
        self._buffers.forget()
        self._skips_step = self._catches_up = False
        for optimizer in self.training.optimizers:  # the script has joined after a backward pass
            for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                parameter.grad = None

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
        jumps = (self._jumps if self.passes.trained else self.driver.asks_to_stop) if jumps is None else jumps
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

    # The steps

    def set_step_unit(self, unit: StepUnit, length: int = 0, *, has_epoch_limit: bool = True) -> None:
        """Note what the script's loop shows of its numbers of steps, and convert them accordingly; see `Steps`."""
        steps = self.steps
        steps.unit, steps.length = unit, steps.length or length
        steps.has_epoch_limit &= has_epoch_limit
        self.compare_batch()

    def compare_batch(self) -> None:
        """Compare the script's batch with the run's reference batch, which may become known at any time."""
        if not self.steps.detached and self.own_batch.update(skipping=self.steps.no_op and self.skipping):
            self.host.count(0)  # wakes the daemon

    def in_samples(self, count: int, *, reference: bool = False) -> Callable[[], int]:
        """Return a function that gives the samples in `count` steps, by the size of the script's present steps.

        reference: whether these are steps of the reference batch, whatever the script's own numbers mean.
        """
        steps, convert = self.steps, functools.cache(functools.partial(self.steps.samples_at, count))
        return lambda: convert(steps.ratio if reference else steps.scale)

    # A loop that counts its steps

    def count_by_steps(self) -> None:
        """Fix the samples in a step of a script without a data set of known size, so that they convert to steps."""
        if self.passes.shape is None and not self.steps.batch_size:
            spans = (span for batch in self.passes.last_step or () for span in batch.spans)
            self.steps.batch_size = sum(map(len, spans)) or 1

    def is_between_epochs(self) -> bool:
        """Return whether the training pass has run to its end, and no later pass has yielded a batch."""
        this = self.passes.current
        return (
            this is not None and this.exhausted and all(one.this.closed or not one.this.taken for one in self._drawings)
        )

    def counter_step(self) -> RunSteps:
        """Return the step that a counter is to show, and the run's length in steps, which is 0 without a target."""
        run, steps = self.run(), self.steps
        # Extra samples that this node still owes will hold the run back, so the counter must not show them.
        done = steps.steps_at(run.progress - run.pending_extra)
        return RunSteps(done, run.target and steps.steps_at(run.target - 1) + 1)

    def decide(self, decision: Callable[[], int]) -> int:
        """Return on each rank the number that `decision` returns on rank 0. Call it between two steps.

        Raises `SystemExit` if the node leaves the run.
        """
        key = self.passes.trained, -next(self._decisions)  # no batch has a negative number
        relayed = self.host.source.relay(key, lambda: Batch(Kind.NO_OP, (), decision()))
        if self.host.header.save_state > self.memory.request:
            self.remember()
        self.host.between_batches()
        return decision() if relayed is None else relayed.reached

    def on_all_ranks(self, work: Callable[[], int]) -> int:
        """Like `decide`, but without saving or leaving, so it may also be called at the end of a step."""
        if self.rank.count == 1:
            return 0 if self.steps.detached else work()
        key = self.passes.trained, -next(self._decisions)
        relayed = self.host.source.relay(key, lambda: Batch(Kind.NO_OP, (), work()))
        return 0 if relayed is None else relayed.reached

    def vote_to_stop(self) -> bool:
        """Vote to end the run, as early stopping would end the script's loop; return whether the run has ended.

        All ranks must call this. Scripts that have validated the same model vote together, so it waits for their votes.
        """

        def vote() -> int:
            self.host.vote_to_end()
            if not self.skipping:
                self.agreement.await_votes(self.steps.usual_samples())
            return self.host.header.stopping

        if self.agreement.is_on:
            return bool(self.on_all_ranks(vote))
        self.host.vote_to_end()
        return False

    def skip_step(self, *, catching_up: bool) -> None:
        """Make the next step a no-op step. catching_up: whether the script is behind the run, as in a skipped epoch."""
        if not self._skips_step and (not ITERATIONS.is_on or ITERATIONS.calls.undoes_buffers):
            self._buffers.keep()
        self._skips_step, self._catches_up = True, catching_up

    def release_samples(self) -> None:
        """Let other nodes have this node's samples until its next real batch, as the script has far to catch up."""
        if (assigned := self.host.source.assigned) is not None and (shape := self.passes.shape) is not None:
            assigned.want(shape.size, 0, shape.group)
            assigned.release()

    def run_steps(self) -> RunSteps | None:
        """Return the run's progress and length in steps of one machine; None if the run has no target."""
        if not (run := self.run()).target:
            return None
        return RunSteps(self.steps.steps_at(run.progress), self.steps.steps_at(run.target - 1) + 1)

    def begin_step(self) -> bool:
        """Prepare for the first optimizer step of a round; return whether the round is a no-op."""
        steps, passes = self.steps, self.passes
        if passes.only_collects:
            self.driver.step_follows_collecting()
        if self.uses is not None and self.uses.is_in_pause:
            self.uses.end_pause()
        has_validated = ITERATIONS.evaluations != self.validations.calls and self._note_evaluations()
        if self.has_all_iterations and ITERATIONS.step_is_dry:
            self._begin_dry_step(has_validated=has_validated)
            self._hold_weights()
            return True
        if ITERATIONS.is_dry:  # the last micro-batch of a divided step
            self._end_dry_time()
        if steps.detached:
            steps.begin(no_op=self._skips_step)
            if self.memory.is_watching:
                self.memory.before_step(trains=not steps.no_op, skips=steps.no_op)
            if self.has_all_iterations and steps.no_op:
                self._hold_weights()
            else:
                self._weights.forget()
            return steps.no_op
        if not steps.made:
            note_training()  # another thread may have called `join`
            self.rates.begin(replays=False)
        steps.begin(no_op=self._skips_step or (not steps.made and self._rate_is_unproven()))
        if steps.no_op or self.memory.is_watching:
            self.memory.before_step(trains=not steps.no_op, skips=steps.no_op and (self.skipping or self.run().ended))
        if self.has_all_iterations and steps.no_op:
            self._hold_weights()
        elif self._weights.are_held:
            self._weights.release()
        if not steps.no_op:
            self._no_ops_in_a_row = 0
        if self.driver.start_is_open:
            self.driver.settle_start()
        if first_of_pass := passes.current is not None and not passes.current.stepped:
            self._pause_s = time.monotonic() - self._pass_ended_at if self._pass_ended_at else self._pause_s
            self._announce_pass()
        elif ITERATIONS.in_block and steps.batches and not self.rates.has_plateau:
            return steps.no_op
        self.check.before_step(steps.batches, self._pause_s)
        if self.has_all_iterations:
            self.rates.before_own_step(first_of_pass=first_of_pass, skipping=steps.no_op and self.skipping)
        else:
            self.rates.before_step(first_of_pass=first_of_pass)
        return steps.no_op

    def _note_evaluations(self) -> bool:
        """Return whether the script has validated since its last step, and if so store its data."""
        steps = self.steps
        has_validated = self.validations.note(ITERATIONS.evaluations, step=steps.tried + steps.dry)
        if has_validated and not self.driver.by_framework:
            self.remember()
        return has_validated

    def _begin_dry_step(self, *, has_validated: bool) -> None:
        steps = self.steps
        steps.begin_dry()
        self._catches_up = not steps.made or self.has_fallen_behind
        if self.memory.is_watching or self._catches_up:
            self.memory.before_dry_step(skips=self.skipping or self.run().ended, has_validated=has_validated)
        if (self.rates.has_plateau or not steps.made) and not steps.detached:
            self.rates.before_own_step(first_of_pass=False, skipping=self.skipping)

    def _hold_weights(self) -> None:
        """Before a no-op step, undo the script's own changes of a model that does not take part in these steps."""
        self._no_ops_in_a_row += 1
        is_long = self._no_ops_in_a_row > LONG_STRETCH and self._no_ops_in_a_row > LONG_STRETCH * spread_of(
            self.nodes()
        )
        if not self.steps.made or self.steps.detached or is_long:
            self._weights.hold()

    def end_step(self) -> int:
        """Count the round that has ended, and return the samples that it adds to the run."""
        if self.restore_final_tensors is not None:
            self.restore_final_tensors()
        if self.steps.is_dry:
            if self._skips_step:  # the step was to be computed, but has had no batch of its own
                self._skips_step = False
                self._buffers.forget()
            if not self._is_between_real_steps:
                self.unshared_time.no_op_step()
            self.driver.after_step()
            return 0
        is_first = not self.steps.tried
        samples, batches, this = self.steps.end(), self.passes.last_step, self.passes.current
        if self._buffers.are_kept or (this is not None and this.taken > this.counted):
            self._settle_buffers(undo=self.steps.no_op)
        is_checked = not (ITERATIONS.in_block and batches)
        if is_checked and (batches is not None or not self._skips_step):
            self.check.after_step(batches)
        self._catches_up &= self._skips_step  # what follows a no-op step belongs to the same round of the loop
        self._skips_step = False
        if self.steps.no_op:
            self.unshared_time.no_op_step()
        if self.steps.detached:
            self.driver.after_step()
            return 0
        if is_first:
            self._after_first_step(from_pass=batches is not None)
        elif self._first_batches is not None:
            self._first_batches.after_step()
        elif not batches or self._stray_batches is not None:
            self._compare_stray_batches(has_new_batch=bool(batches))
        if not self.rank.index and (is_first or self.own_batch.counts_rows):
            self.own_batch.after_step(is_first=is_first)
        if is_checked:
            self.compare_batch()
        self.rates.after_step(self._pause_s)
        self.host.header.samples_taken += self.steps.from_loader
        self.driver.after_step()
        return samples

    def stepped(self) -> None:
        """Do the work that needs the run's progress to include the last step. Called after no-op steps, too."""
        if self._position is not None and not self.steps.no_op:
            self._position.update(stepped=True)
        if self.listener is not None:
            self.listener.round_ended(self.steps)
        if self.driver.target_is_open:
            self.driver.update_target()
        if self.summarize is not None and self.steps.tried >= self._summary_step:
            self._summary_step = self.steps.tried + self.summarize(False)
        # A wrapper that reads ahead has ended the pass before this step.
        this = self.passes.current
        if self._awaits_pass_end and this is not None and this.exhausted and self.uses is None:
            self._agree_on_epoch(this)

    def remember(self, epoch: int | None = None) -> None:
        """Store the script's own data for a restart; see `ScriptMemory.remember`."""
        if not (self.steps.no_op and self.run().ended):  # else the loop is ahead of the run
            self.memory.remember(epoch=epoch)

    def finish(self, reason: FinishReason) -> None:
        """Count what is left of the last pass. Raises `ConfigError` if the loop has ended in a skipped epoch."""
        evidence = {"epoch": self.passes.epoch, "own_steps": self.steps.made, "run": self.run()}
        log_decision(f"the node finishes, because {reason.value}", evidence)
        self._end_summary()
        self._close_pass_watcher()
        if self.uses is not None:
            self.uses.end_pause()
        self._awaits_pass_end = False
        self.agreement.before_finish()
        self.passes.finish()
        if reason is not FinishReason.NEXT_TRAINING:  # a late script may get there before the run is known to end
            self.check.loop_ended()
        self.driver.loop_ended()

    def hand_over(self) -> None:
        """If the last pass was complete, let a loop after the next `join` of this model begin with the next epoch."""
        if self.passes.current is not None and self.passes.current.exhausted:
            _earlier_epochs[self.training.model] = self.passes.epoch + 1
            self.own_batch.hand_over()

    def close(self, *, finished: bool) -> None:
        """Stop following the script's loop, as the node detaches.

        finished: whether the model is the run's final one. If so, and the script has a loader, new hooks stay on the
            optimizers, which make further steps on that loader no-op steps.
        """
        self._end_summary()
        self._close_pass_watcher()
        self.agreement.close()
        if self.uses is not None:
            self.uses.close()
        self.uses, self._awaits_pass_end = None, False
        self.steps.detach()
        self._settle_buffers(undo=False)  # the model may have got its final values
        self._weights.forget()
        self._finished = finished and (bool(self.passes.sizes) or self.driver.skips_steps_after_end)
        if self._first_batches is not None:
            self._first_batches.close()
        if self._stray_batches is not None:
            self._stray_batches.close()
        self.unshared_time.node_finished()
        self.own_batch.close()
        self.place.close()
        self.memory.close(finished=finished)
        if self._finished:
            optimizers, counted = self.training.optimizers, self.training.counted_index
            hooks = StepHooks(optimizers, _nothing, self.end_step, begin=self.begin_step, counted_index=counted)
            self._handles.append(hooks)
        else:
            self._remove_hooks()

    def release(self) -> None:
        """Let the script's optimizers, loaders and files work as under plain Python. The node must have detached."""
        self._finished = False
        self._weights.forget()
        self.memory.training_ended()
        self._remove_hooks()
        for loader in list(self.changed_loaders):
            loader.release()

    def _remove_hooks(self) -> None:
        while self._handles:
            self._handles.pop().remove()
        if self.has_all_iterations:
            self.driver.release()
            ITERATIONS.stop()

    def _end_summary(self) -> None:
        if self.summarize is not None:
            self.summarize(True)
            self.summarize = None

    def _close_pass_watcher(self) -> None:
        if self.pass_watcher is not None:
            self.pass_watcher.close()
            self.pass_watcher = None

    def _has_batch(self, drawing: Drawing) -> bool:
        """Return whether a pass has another batch, and prepare for that batch or for the end of the pass."""
        this, was_closed = drawing.this, drawing.this.closed
        unproven = not (self.steps.made or self.steps.detached) and self._rate_is_unproven()
        probes = self.steps.tried == 1 and not this.after_end and unproven
        if drawing.goes_on(probes=probes):
            no_op = this.after_end or (this.shape is not None and this.batches[this.taken].kind is Kind.NO_OP)
            # Even for a no-op step, the forward pass changes buffers such as BatchNorm's statistics.
            if (no_op or unproven) and not (self._buffers.are_kept and this.taken):
                self._buffers.keep()
            return True
        if this is self.passes.current and not was_closed:
            self._pass_ended(this)
        return False

    def _pass_ended(self, this: Pass) -> None:
        self._pass_ended_at = time.monotonic()
        if this.no_op:
            self._settle_buffers(undo=True)  # for batches that have followed the last step
            if self._skips_step:  # the no-op step that is due comes in the next pass
                self._buffers.keep()
        if self._awaits_pass_end:
            self._agree_on_epoch(this)
        self.check.pass_ended(this)
        self.driver.pass_ended()
        if self.driver.last_pass_has_ended and not self.steps.detached:
            mark_ended(self.host.header)

    def _announce_pass(self) -> None:
        """Let the other nodes expect this one at the end of its pass, if that pass is a part of an epoch."""
        this = self.passes.current
        assert this is not None, "its first step begins"
        has_epochs = this.shape is not None and not (this.shape.endless or self._jumps or self.driver.counts_steps)
        self._awaits_pass_end = self.agreement.is_on and has_epochs
        if self._awaits_pass_end and self.uses is None:
            is_skipped = this.after_end or self.passes.is_skipped(this, self.run())
            self.agreement.pass_began((this.epoch + 1) * self.epoch_samples, trains=not is_skipped)

    def _agree_on_epoch(self, this: Pass) -> None:
        """Agree on the model of a pass that has ended, once its last step is made."""
        if this.pending:
            return
        self._awaits_pass_end = False
        # Under `--auto`, the final averaging follows the last pass, unless the last evaluation may choose the model.
        finishes = self.driver.last_pass_has_ended and is_unchanged() and not self.host.keeps_best()
        if self.uses is not None:
            if not finishes:
                self.uses.ahead_of_use()
        elif finishes or this.no_op or self.driver.counts_steps or self.is_leaving:
            self.agreement.skip_pass()
        else:
            epochs = self.passes.epochs_at(self.run().target)
            with self.replacing_weights():
                self.agreement.pass_ended(
                    (this.epoch + 1) * self.epoch_samples,
                    max(0, epochs - this.epoch - 1) if epochs else None,
                    has_slow_weights=self.training.copies.on_delta is not None,
                )

    def _before_first_batch(self, this: Pass) -> None:
        """Update the script's memory if this pass follows the training pass, whose epoch is then complete."""
        if (last := self.passes.current) is not None and last.closed and not self.driver.pass_is_elsewhere:
            if self.memory.is_watching and not (this.no_op or this.after_end or self._skips_step):
                self.memory.before_training_pass(this.epoch)
            self.remember(this.epoch)

    def _memory_host(self) -> MemoryHost:
        host, passes = self.host, self.passes

        def point() -> Point:
            step, counters = self.driver.counted()
            by_epochs = passes.shape is not None and not (
                passes.shape.endless or self._jumps or self.driver.counts_steps
            )
            resumed = not passes.earlier_epochs and (self.restored.by_script or passes.first_epoch > 0)
            epoch = passes.epoch if by_epochs else -1
            driver = self.driver
            return Point(
                epoch, driver.samples_in_pass(), step, self.run().progress, counters, resumed, driver.by_framework
            )

        def agree(answer: bool) -> bool:
            key = passes.trained, -next(self._decisions)
            relayed = host.source.relay(key, lambda: Batch(Kind.PADDING, (), answer))
            return answer if relayed is None else bool(relayed.reached)

        def report_loop_end() -> None:
            self.driver.report_loop_end()  # `drive_by` may have replaced the driver

        return MemoryHost(
            folder=Path(host.script_folder) if host.script_folder else None,
            other_folders=tuple(map(Path, self.restored.other_script_folders)),
            model=self.training.model,
            header=host.header,
            edits=self.restored.edits,
            leads=not self.rank.index,
            has_ranks=self.rank.count > 1,
            saved_epochs=self.restored.saved_rounds,
            is_later_stage=passes.earlier_epochs > 0,
            point=point,
            is_leaving=lambda: self.is_leaving,
            agree=agree,
            report_loop_end=report_loop_end,
            warn=warn,
            inform=inform,
        )

    def _rate_is_unproven(self) -> bool:
        """Return whether the next step must be a no-op step, because its learning rate would be a guess.

        That is so for the first two steps at most, while a scheduler has yet to show what it counts, and only if the
        run is beyond its `BEGINNING`.
        """
        if self.steps.made or self.steps.tried > 1 or not self.rates.unproven:
            return False
        run = self.run()
        return self.steps.of_others(run) - self.passes.origin > BEGINNING * (run.target or self.epoch_samples)

    def _settle_buffers(self, *, undo: bool) -> None:
        """Keep a copy of the model's buffers only while no-op batches are pending.

        undo: first restore the buffers from the earlier copy, which undoes what no-op batches have done to them.
        """
        if undo:
            self._buffers.restore()
        this = self.passes.current
        if this is not None and this.no_op and this.pending:
            self._buffers.keep()
        else:
            self._buffers.forget()

    def _count(self, samples: int) -> None:
        """Count samples that belong to no step, such as those that `drop_last` leaves out."""
        self.steps.add(samples)
        self.host.count(samples)

    def _expect(self, order: Order) -> None:
        """Make `order` that of the training's epochs."""
        self.passes.expect(order)
        if not self.steps.detached:
            self.host.header.order_digest = order.digest

    def _begin_first_pass(self, order: Order, shown: int) -> None:
        """Put the loop at the epoch at which it begins. shown: the argument of the last call of `set_epoch`."""
        self._expect(order)
        self.rates.begin(replays=not self._jumps)
        self.driver.start(shown, jumps=self._jumps)
        if not math.isclose(self.training.dataset_size or order.size, order.size, rel_tol=0.01):
            self.check.warn(
                f"join() was given dataset_size={self.training.dataset_size}, but an epoch of the loader has "
                f"{order.size} samples, so --epochs counts other epochs than the script: remove dataset_size"
            )

    def _after_first_step(self, *, from_pass: bool) -> None:
        """Give the script random numbers of its own, and check how it reads and counts its batches.

        The generators are seeded only after the first step, because by then the script has created everything that must
        be equal on all nodes.

        from_pass: whether the batches of the step came from a pass that the nodes share.
        """
        if (saved := self.restored.random) is not None:
            set_random_states(saved)
        # A state from within a dry iteration would repeat the draws of the last real one.
        if saved is None or self.rank.index or (self.has_all_iterations and self.nodes() > 1):
            seed_all(own_seed(self.new_seed(), self.host.header.step))
        if not from_pass and (self._position is None or is_unchanged()):
            seed = seed_of(self.host.seed, self.progress().samples)
            self._first_batches = ChosenBatches(
                self.training.model, self.host.header, self.rank.index, seed, by_framework=self.driver.by_framework
            )
        counted = from_pass or self.training.batch_size_given or self.steps.set_by_script is not None
        counted = counted or self.driver.counts_steps or self.host.target_steps > 0 or self.steps.batch_size > 0
        if not counted and self.run().target:
            self.check.warn(
                "adpsgd-node does not know the batch size, so each step counts as only one sample, and the run trains "
                "much longer than --samples or --epochs say: write loader = node.loader(loader), or pass "
                "join(..., batch_size=...)"
            )

    def _compare_stray_batches(self, *, has_new_batch: bool) -> None:
        """Raise `ConfigError` if an unchanged script trains outside its passes, on the batches of another node."""
        if self._stray_batches is None and is_unchanged() and not self.rank.index:
            by_framework = self.driver.by_framework
            self._stray_batches = StrayBatches(self.training.model, self.host.header, by_framework=by_framework)
        if self._stray_batches is not None:
            self._stray_batches.after_step(has_new_batch=has_new_batch, no_op=self.steps.no_op)

    def _watch_backward(self) -> None:
        """Register the hooks by which backward passes are counted.

        Both the first and the last trained parameter of each optimizer get a hook, as a parameter may be unused.
        """
        for number, optimizer in enumerate(self.training.optimizers):
            trained = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
            for parameter in {id(one): one for one in (*trained[:1], *trained[-1:])}.values():
                hook = functools.partial(self._on_gradient, number, id(parameter))
                self._handles.append(parameter.register_post_accumulate_grad_hook(hook))

    def _on_gradient(self, optimizer: int, parameter: int, _: torch.Tensor) -> None:
        """Note that a watched parameter, given by its `id` and the index of its optimizer, has got a gradient."""
        self.passes.gradient(optimizer, parameter)
        if (this := self.passes.current) is not None and this.closed and self._buffers.are_kept and this.no_op:
            self._buffers.restore()  # a wrapper had read this batch ahead, and no step may follow it


def _nothing(*_: object) -> None:
    pass
