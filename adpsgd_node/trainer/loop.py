"""Follow a script's own training loop, so that it runs as on one machine: its passes, steps, rates and random numbers.

A *pass* is one iteration of the script over its loader, and stands for this node's part of one epoch of the run. If the
run has trained that epoch already, as after a restart or a late start, the script *skips* it: the pass ends after a
*no-op step*, which changes nothing.

`Loop` puts the parts together, and ends them. The state machine in `core/loop` makes the decisions.
`loop_parts/data.py` tells it of the script's passes, and `loop_steps.py` of its steps. The loop's driver (`drivers/`)
says where the training starts, what its target is, and when it ends.
"""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

import torch

from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import Kind, Ledger, Passes
from adpsgd_node.core.loop.steps import Steps, StepUnit
from adpsgd_node.model_buffer.header import count_nodes
from adpsgd_node.resume.script_memory import MemoryHost, Point, ScriptMemory
from adpsgd_node.trainer.agreement.agreements import Agreements
from adpsgd_node.trainer.data.prefetching import note_training
from adpsgd_node.trainer.division import Division
from adpsgd_node.trainer.dry.cost import DryCost
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.loop_parts.data import LoopData
from adpsgd_node.trainer.loop_parts.epoch_ends import EpochEnds
from adpsgd_node.trainer.loop_parts.host import LoopHost
from adpsgd_node.trainer.loop_parts.no_op_steps import NoOpSteps
from adpsgd_node.trainer.loop_parts.ranks import RankDecisions
from adpsgd_node.trainer.random_numbers.seeds import seed_of
from adpsgd_node.trainer.rate.rates import Rates
from adpsgd_node.trainer.rate.reference import OwnBatch
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.reporting.unshared_time import UnsharedTime
from adpsgd_node.trainer.reporting.warning import inform, log_decision, warn
from adpsgd_node.trainer.script_place import ScriptPlace
from adpsgd_node.trainer.step_check import StepCheck
from adpsgd_node.trainer.training import Restored, Training
from adpsgd_node.trainer.validations import Validations
from adpsgd_node.trainer.way import Way

Driver = TypeVar("Driver", bound=LoopDriver)

_earlier_epochs: weakref.WeakKeyDictionary[torch.nn.Module, int] = weakref.WeakKeyDictionary()
"""For each model, the epochs that it has trained under a node that the script has detached; see `Loop.hand_over`."""


class LoopListener(Protocol):
    """What `--auto` hears of a plain loop, to report its loss and its pauses."""

    def step_ended(self, steps: Steps) -> None: ...

    def pass_ended(self) -> None: ...

    def before_finish(self) -> None: ...


class Loop:
    """The training loop of one script, from `join` on."""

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
        self.training, self.stops_alone, self.has_donor = training, host.stops_alone, restored.has_donor
        self.ranks = RankDecisions(host, self.steps)
        self.way = Way(training, self.steps, host.header, self.run, self.ranks.on_all, host.save_last_state)
        self.place = ScriptPlace(self.steps, host.header, host.view, host.progress)
        self.place.watch_saves(host.script_folder, training.fingerprint, restored.saved_epochs)
        self.driver = first_driver(self)
        """Owns the loop's start, target and end; see `drive_by`."""
        self.check = StepCheck(self.steps, self.run, self.nodes, self.driver, host.header, lambda: self.memory.has_past)
        self.rates = Rates(training, restored, self.steps, self.run, self.check, host.plateau, self.nodes)
        self.no_ops = NoOpSteps(host, training, self.steps, self.rates)
        self.memory = ScriptMemory(self._memory_host())
        self.agreement = Agreements(host.agreement, self.ranks.on_all)
        self.epoch_ends = EpochEnds(
            host=host,
            training=training,
            passes=self.passes,
            agreement=self.agreement,
            no_ops=self.no_ops,
            driver=self.driver,
        )
        self.data = LoopData(
            host=host,
            training=training,
            steps=self.steps,
            way=self.way,
            check=self.check,
            rates=self.rates,
            memory=self.memory,
            no_ops=self.no_ops,
            epoch_ends=self.epoch_ends,
            driver=self.driver,
            remember=self.remember,
        )
        self.unshared_time = UnsharedTime(host.header)
        self.validations = Validations(ITERATIONS.evaluations)
        self.has_all_iterations = False
        """Whether the script makes the steps of other nodes, too, as dry ones; see `trainer/dry`."""
        self.defers_stop = False
        """Whether a node that leaves lets the script end its iteration first, so that a restart goes on from there."""
        self.listener: LoopListener | None = None
        self.summarize: Callable[[bool], int] | None = None
        """Updates the summary of `--auto`, given whether the loop is over; returns the steps until the next call."""
        self.restore_final_tensors: Callable[[], None] | None = None
        """Undoes what an iteration after the node's end does to the tensors of `ChangedTensors`."""
        self.on_iteration: Callable[[bool], None] | None = None
        self.late_hooks: StepHooks | None = None
        """`LoopSteps` sets these two."""
        self._seeds = itertools.count()

    def drive_by(self, driver: Driver) -> Driver:
        """Replace the loop's driver, once the script has shown which kind of loop it has. Return the new driver."""
        driver.take_over(self.driver)
        self.driver = self.check.driver = self.data.driver = self.epoch_ends.driver = driver
        return driver

    def make_all_iterations(self) -> None:
        """Note that the script's own counters and schedulers are right, as it makes the steps of other nodes, too."""
        self.has_all_iterations = self.check.has_all_iterations = self.rates.has_all_iterations = True
        parameter = self.training.optimizers[0].param_groups[0]["params"][0]
        self.data.dry_cost = DryCost(self.host.header, parameter.device, lambda: ITERATIONS.calls.computed_s)
        ITERATIONS.on_begin, ITERATIONS.on_new_module = self.on_iteration, self.training.called.note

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
        return self.steps.skipping(self.run()) or (self.no_ops.catches_up and not self.steps.detached)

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

    def new_seed(self) -> int:
        """Return a seed that no other node, rank or earlier start of this script has."""
        return seed_of(self.host.seed, self.rank.index, self.progress().samples, next(self._seeds))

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

    def decide(self, decision: Callable[[], int]) -> int:
        """Return on each rank the number that `decision` returns on rank 0. Call it between two steps.

        Raises `SystemExit` if the node leaves the run.
        """
        relayed = self.ranks.relay(decision)
        self.data.between_batches()
        return decision() if relayed is None else relayed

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
            return bool(self.ranks.on_all(vote))
        self.host.vote_to_end()
        return False

    def remember(self, epoch: int | None = None) -> None:
        """Store the script's own data for a restart; see `ScriptMemory.remember`."""
        if not (self.steps.no_op and self.run().ended):  # else the loop is ahead of the run
            self.memory.remember(epoch=epoch)

    def finish(self, reason: FinishReason) -> None:
        """Count what is left of the last pass. Raises `ConfigError` if the loop has ended in a skipped epoch."""
        evidence = {"epoch": self.passes.epoch, "own_steps": self.steps.made, "run": self.run()}
        log_decision(f"the node finishes, because {reason.value}", evidence)
        self._end_summary()
        self.data.close_pass_watcher()
        if self.epoch_ends.uses is not None:
            self.epoch_ends.uses.end_pause()
        self.epoch_ends.is_awaited = False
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

        finished: whether the model is the run's final one.
        """
        self._end_summary()
        self.data.close_pass_watcher()
        self.epoch_ends.close()
        self.steps.detach()
        self.no_ops.settle_buffers(undo=False)  # the model may have got its final values
        self.no_ops.weights.forget()
        self.data.is_finished = finished and (bool(self.passes.sizes) or self.driver.skips_steps_after_end)
        self.unshared_time.node_finished()
        self.own_batch.close()
        self.place.close()
        self.memory.close(finished=finished)
        if not self.data.is_finished:
            self._remove_hooks()

    def release(self) -> None:
        """Let the script's optimizers, loaders and files work as under plain Python. The node must have detached."""
        self.data.is_finished = False
        self.no_ops.weights.forget()
        self.memory.training_ended()
        self._remove_hooks()
        for loader in list(self.data.changed_loaders):
            loader.release()

    def _remove_hooks(self) -> None:
        self.data.remove_hooks()
        if self.late_hooks is not None:
            self.late_hooks.remove()
        if self.has_all_iterations:
            self.driver.release()
            ITERATIONS.stop()

    def _end_summary(self) -> None:
        if self.summarize is not None:
            self.summarize(True)
            self.summarize = None

    def _memory_host(self) -> MemoryHost:
        host, passes = self.host, self.passes

        def point() -> Point:
            step, counters = self.driver.counted()
            by_epochs = passes.shape is not None and not (
                passes.shape.endless or passes.jumps or self.driver.counts_steps
            )
            resumed = not passes.earlier_epochs and (self.restored.by_script or passes.first_epoch > 0)
            epoch = passes.epoch if by_epochs else -1
            driver = self.driver
            return Point(
                epoch, driver.samples_in_pass(), step, self.run().progress, counters, resumed, driver.by_framework
            )

        def agree(answer: bool) -> bool:
            relayed = self.ranks.relay(lambda: answer, Kind.PADDING)
            return answer if relayed is None else bool(relayed)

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

    def _count(self, samples: int) -> None:
        """Count samples that belong to no step, such as those that `drop_last` leaves out."""
        self.steps.add(samples)
        self.host.count(samples)


def _nothing(*_: object) -> None:
    pass
