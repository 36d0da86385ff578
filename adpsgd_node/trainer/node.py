"""The node object that `join` returns, with which a script controls its part in the run.

`Node` puts the parts of a node together, and has the public methods. `step.py` has the work of each optimizer step.

The node and its daemon pass counters and requests through the header of the model buffer, which is shared memory.
Forked DataLoader workers inherit the node, so many methods check that they run in the process that called `join`.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, SupportsFloat, TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.best_file import evaluator_of
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.rate_scale import rate_scale
from adpsgd_node.core.run.epoch_spans import EpochSpan
from adpsgd_node.errors import AdpsgdError, ConfigError, DaemonLostError, DisagreementError, TrainerError
from adpsgd_node.model_buffer import Command, SharedModelBuffer, TrainerState
from adpsgd_node.model_buffer.header import DataParallelRank, read_place
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.trainer.agreement.agreements import AgreementHost
from adpsgd_node.trainer.agreement.requests import Requests
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup
from adpsgd_node.trainer.algorithms.choice import StepContext, step_strategy_of
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from adpsgd_node.trainer.attach import DaemonConnection
from adpsgd_node.trainer.checkpoint.state_saver import LeavingCallbacks, StateSaver, UrgentSave
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples
from adpsgd_node.trainer.data.drawing import Source
from adpsgd_node.trainer.data.shard import Shard
from adpsgd_node.trainer.device.reader import TensorReader
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.drivers.epochs import EpochDriver
from adpsgd_node.trainer.drivers.numbered_steps import NumberedSteps
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.interruptions.emulation import Emulation, device_waiter
from adpsgd_node.trainer.interruptions.exit_handlers import EarlyExit, ExitHandlers
from adpsgd_node.trainer.interruptions.pause import Pause
from adpsgd_node.trainer.late_join.late_start import LateStart
from adpsgd_node.trainer.late_join.moments import MomentsSaver
from adpsgd_node.trainer.late_log import LateLog
from adpsgd_node.trainer.loader import NodeSampler, assign_loader
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.loop_parts.host import LoopHost
from adpsgd_node.trainer.loop_steps import LoopSteps
from adpsgd_node.trainer.model.buffers import OwnBuffers
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.save import BestModel, is_model_of, save_model, take_best, write_pretrained_files
from adpsgd_node.trainer.progress import Progress, Result, RunReader, read_progress, result_of
from adpsgd_node.trainer.random_numbers.seeds import RunSeed, seed_of
from adpsgd_node.trainer.ranks.group import Group, new_view
from adpsgd_node.trainer.ranks.sharded_state import ShardedStateSaver
from adpsgd_node.trainer.rate.gradient_sampler import GradientSampler
from adpsgd_node.trainer.rate.plateau import UNSHARED, Channel
from adpsgd_node.trainer.rate.reference import stream_batch
from adpsgd_node.trainer.rate.scaled_rate import GrowingFactor, ScaledRate, is_adaptive, is_known
from adpsgd_node.trainer.rate.schedule import Scheduler, catch_up_at_steps, follow, run_steps
from adpsgd_node.trainer.reporting.script_log import NoticedPauses, ScriptLog, busy, mark_ended, plain_number
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.step import AVERAGING, Step
from adpsgd_node.trainer.tensors.sharded import reshard
from adpsgd_node.trainer.training import Restored, Training
from adpsgd_node.trainer.weight_loads import LoadWatch
from adpsgd_node.wire.trainer import Agreed, DataRead, EndRun, EpochsHad, FinalConsensus, Saved

Loader = TypeVar("Loader")


class Node:
    """A node of a run, as `join` returns it; a context manager.

    The end of the `with` block calls `finish`, unless the script has called `detach`; an exception detaches the node
    and propagates. Only the process that called `join` takes part, not its DataLoader workers. Several ranks must all
    use the node in the same way; only what rank 0 logs and evaluates counts.

    If `adpsgd-node drain` or a signal to `up` asks the node to leave an unfinished run, `should_stop` becomes true.
    Then `finish`, the end of the block and a further step raise `SystemExit`, so that `finally:` blocks run, but no
    code that expects a finished model.
    """

    def __init__(
        self,
        connection: DaemonConnection,
        replica: Replica,
        training: Training,
        frozen: FrozenSaver,
        reader: TensorReader,
        world: TrainerGroup | None = None,
        user: UserState | None = None,
        restored: Restored | None = None,
        group: Group | None = None,
    ) -> None:
        """Put the parts of a node together, and register its hooks on the optimizers. Scripts call `join` instead.

        replica: connects the model's exchanged tensors to the model buffer.
        frozen: saves and compares the frozen and constant tensors, which are not exchanged.
        reader: lets other threads read the model's tensors.
        world: the trainers of all nodes with allreduce; None with other algorithms.
        user: the objects of `join(state=...)`, which checkpoints keep.
        restored: what was restored before the first step.
        group: the ranks of this node, if it has several.
        """
        self._group = group
        self._connection = connection
        self._training = training
        self._replica = replica
        self._reader = reader
        self._frozen = frozen
        self._guard = training.guard
        self._header = connection.model_buffer.header
        self._view = self._header if group is None else group.view
        """The header as the script sees it. With several ranks, it changes only between steps, and for all ranks alike.
        """
        self._run = RunReader(self._header, self._view, self._ended)
        self._daemon_wait = DaemonWait(connection.wake_event, connection.link)
        self._loop = Loop(training, self._loop_host(stops_alone=world is None), restored or Restored(), EpochDriver)
        self._loop_steps = LoopSteps(self._loop)
        pause = Pause(self._header, replica.flush, self._daemon_wait.wait, connection.step_event)
        self._strategy = self._own_strategy(pause, world) if group is None else group
        self._run.totals = self._strategy.totals if self._strategy.acts else None
        self._script_log = LateLog(ScriptLog(self._header))
        self._pauses = NoticedPauses(self._header)
        self._pid = os.getpid()
        self._thread = threading.get_ident()
        self._agreed: Agreed | None = None
        """The daemon's description of the run's final model; None until the nodes' models agree."""
        self._result: Result | None = None
        self._on_agreed: list[Callable[[bool], None]] = []
        self._attached = True
        self._released = False
        """Whether the model's tensors were moved out of the model buffer."""
        self._detached_by_script = False
        """Whether the script has called `detach`."""
        self._best: BestModel | None = None
        """Saves the model of the best evaluation; None before the first `keep_best`."""
        self._keeps_best = False
        """Whether the script has called `keep_best`, on any rank."""
        self._voted_at = -1
        """Step at which this script voted to end the run; -1 if it has no vote standing."""
        self._header.trainer_pid = self._pid
        self._header.non_finite = 0
        self._header.trainer_state = TrainerState.STEPPING
        self._prepare_exits(user)
        self._rate = self._scaled_rate()
        self._watch_model()
        self._hooks = self._hook_steps(pause)
        if group is not None:
            group.leave_if_told = self.leave_if_told
            group.samples, group.save_state = self._loop.steps.samples_under_way, self._saver.save_together

    @property
    def name(self) -> str:
        """Name of this node."""
        return self._connection.attached.node

    @property
    def run_id(self) -> str:
        """Name of the run (`--run`)."""
        return self._connection.attached.run_id

    @property
    def seed(self) -> int:
        """A number that differs between nodes, but not between ranks or restarts.

        The global generators of torch, numpy and Python do not need it.
        """
        return seed_of(self.run_id, self.name)

    def loader(self, loader: Loader) -> Loader:
        """Make the script's own DataLoader yield this node's part of each epoch.

        The loader is changed in place, and keeps its sampler, workers and `len`. Its k-th training pass is part of the
        run's k-th epoch: it has whole steps, at least one, and at most `len(loader)` batches. Faster nodes get more.

        For an epoch that the run has trained already, and after the run's end, a pass has a step that changes nothing;
        see `epoch_is_skipped`. A script that resumes at an epoch of its own shows that by its loop's variable, its
        scheduler, or `set_epoch(epoch)` on the loader or its sampler. A pass without a backward pass does not count.
        Evaluate under `torch.no_grad()` to be sure of all batches; a stream stays divided.

        If the node leaves the run, the next batch raises `SystemExit`, unless the script asks `should_stop`.
        """
        assign_loader(loader, self._loop)
        own_batch = self._loop.own_batch
        own_batch.stream_batch = own_batch.stream_batch or stream_batch(loader, self._loop.rank.count)
        return loader

    def steps(self, count: int) -> Iterator[int]:
        """Yield the run's step until the run ends: `for step in node.steps(600):`.

        `count` steps of one machine are the run's target, unless an option gives one. The numbers skip the steps of
        other nodes, so `step % 100 == 0` may never be true: compare with the step of the last evaluation instead.

        The last number is always `count - 1`. On several nodes, the step with that number changes nothing, and the node
        finishes before it, so that the script saves the run's model. A node that uses `keep_best` finishes only at
        `finish`, as its last evaluation may be the best.
        """
        if count < 1:
            raise ConfigError(f"node.steps({count}): expected 1 or more steps")
        return NumberedSteps(self._loop).numbers(int(count))

    def micro_batches(self, whole: int) -> int:
        """Return how many micro-batches this node's next step has, if one machine's step has `whole` of them.

        Call it on each rank before each step, and divide each loss by the result. The result is `whole` unless the run
        divides its steps (`--divide`). `join`'s `batch_size` stays that of a whole step.
        """
        if not isinstance(whole, int) or whole < 1:
            raise ConfigError(f"node.micro_batches({whole!r}): expected a whole number of 1 or more micro-batches")
        division = self._loop.division
        if not division.is_on or self._loop.steps.detached:
            return whole
        if division.whole != whole:
            division.offer(whole)
        return division.next_step()

    def sampler(self, data: Sized, *, whole: bool = False, batch_size: int | None = None) -> NodeSampler:
        """Return a sampler that shuffles `data`, and assigns it as `node.loader` does, for a loader made after `join`.

        If the loop asks `should_stop` before its first pass, each pass goes straight to the run's current epoch.

        whole: one pass has as many samples as `data`, from several epochs in a row.
        batch_size: samples in a batch, if a batch sampler of the script's own reads the sampler.
        """
        return NodeSampler(data, self._loop, whole=whole, batch_size=batch_size)

    def shard(self, stream: Iterable[Any], *, batch_size: int | None = None) -> Shard:
        """Return this node's part of data that can only be read in order: `DataLoader(node.shard(stream), ...)`.

        stream: an iterable that is the same on all nodes, and can be read again for each pass. The loader's workers
            divide this node's part.
        batch_size: that of the loader, if it differs from that of `join`.

        When the run ends, the pass ends after a full batch. With allreduce, all nodes must stop after the same step, so
        a loader with workers also needs `node.loader` or a loop that asks `should_stop`; else it raises `ConfigError`
        at the run's end. With several ranks, raises `ConfigError`.
        """
        return self._loop.data.shard(stream, batch_size or self._training.batch_size)

    def follow(self, scheduler: Scheduler, *, interval: Literal["step", "epoch"] = "step") -> Scheduler:
        """Make a learning-rate scheduler follow the run. Those of torch do so anyway.

        Write the schedule for one machine, and call `step()` as there. This call rebuilds a schedule of Transformers
        for the run's length. If the scheduler is not derived from a class of torch, its `step()` is repeated for the
        steps of other nodes, unless the script calls it with arguments.

        interval: "epoch" gives each step the learning rate of the run's current epoch; it needs a target, a torch
            scheduler, and `dataset_size` or an earlier call of `loader`.
        """
        if interval == "step":
            self._loop.rates.follow(scheduler)
            return scheduler
        if interval != "epoch":
            raise ConfigError(f'node.follow(scheduler, {interval=}) is not valid: write "step" or "epoch"')
        if not (samples := self._loop.epoch_samples):
            raise ConfigError(
                'node.follow(scheduler, interval="epoch") needs the number of samples in an epoch: call '
                "node.loader(loader) first, or pass join(..., dataset_size=len(data))"
            )
        catch_up_at_steps(follow(scheduler, lambda: run_steps(self._progress(), samples) if self._attached else None))
        return scheduler

    @property
    def batch_size(self) -> int:
        """Samples in a step of this process. Without `node.loader`, set it if steps differ in size.

        A value holds for all further steps. Without one, a step counts its samples from `node.loader` or
        `node.sampler`, or else the `batch_size` of `join`.
        """
        return 0 if self._loop.steps.set_by_script == 0 else self._loop.rank_batch_size

    @batch_size.setter
    def batch_size(self, samples: int) -> None:
        if samples < 0:
            raise ConfigError(f"node.batch_size = {samples}: expected 0 or more samples")
        self._loop.steps.set_by_script = int(samples) * self._loop.rank.count

    @property
    def output(self) -> Path:
        """Folder for this node's output files: `--output`, by default `runs/RUN/NAME`."""
        return Path(self._connection.attached.output)

    @property
    def step(self) -> int:
        """Optimizer steps since this node started, including those before a restart of only the script.

        The steps of skipped epochs do not count.
        """
        return self._view.step

    @property
    def progress(self) -> Progress:
        """Progress of the whole run."""
        progress = self._loop.rates.hand_set.read = self._progress()
        return progress

    @property
    def should_stop(self) -> bool:
        """Whether to leave the training loop: the run has ended, or this node is asked to stop or is detached."""
        self._loop.driver.asks_to_stop = True
        if self._attached and os.getpid() == self._pid:  # the loop is done with its last step
            self._saver.loop_checked_stop()
            self._count_published()
        return self._ended()

    def log(
        self,
        /,
        *,
        loss: SupportsFloat | None = None,
        accuracy: SupportsFloat | None = None,
        **values: SupportsFloat | None,
    ) -> None:
        """Report metrics: `node.log(loss=0.4, lr=0.1)`.

        Up to 64 names appear in the status, in Prometheus, and with `--tracker` as curves. After a loss of NaN or
        infinity the node checks its parameters, and stops exchanging if they are not finite either. Pass a tensor on a
        GPU without `.item()`: it is read a step later, without waiting for the GPU.
        """
        if os.getpid() != self._pid:
            return
        self._script_log.note({"loss": loss, "accuracy": accuracy, **values})
        if self._attached:
            self._saver.loop_logged()
            self._count_published()

    def keep_best(self, metric: SupportsFloat, *, greater_is_better: bool = False) -> bool:
        """Save the current model if `metric` is this node's best so far; return whether it was saved.

        Call it after each evaluation, before the next step. At the end all nodes load the model of the run's best
        evaluation instead of their common one. NaN and infinity never count. A node that stops hands its model to a
        peer; that of a lost node does not count. Put the last evaluation into `busy`, or it may come after the nodes
        have chosen. Raises `ConfigError` if `fully_shard` has sharded the model.
        """
        attached, self._keeps_best = self._connection.attached, True
        if not self._attached or os.getpid() != self._pid or not attached.output:
            return False
        if self._best is None:
            self._best = BestModel(
                self._training.model, self.output, attached.run_id, attached.node, attached.best_since
            )
        score = plain_number("metric", metric) * (1 if greater_is_better else -1)
        with self.busy("saving its best model"):
            evaluated = None if self._header.result_is_fixed else self._best.offer(score, self._progress().samples)
        if evaluated is not None:
            self._connection.link.send(evaluated)
            # A vote at this very step stays: early stopping has seen this improvement, and found it too small.
            if self._voted_at != self.step:
                self.withdraw_vote()
        return evaluated is not None

    def busy(self, what: str) -> AbstractContextManager[None]:
        """Mark a pause between steps, which would otherwise look like a stall: `with node.busy("validation"):`.

        At the run's end, the other nodes wait up to an hour for the end of such a block.
        """
        return busy(self._header, what)

    def end_run(self, *, vote: bool = False) -> None:
        """End the run early for all nodes: `should_stop` becomes true, and the nodes finish as if at the target.

        vote: only vote for it, as early stopping does. The run ends once more than half of the nodes that have trained
            it have voted. A node is not counted if it has left, is dead, or waits in `finish`
            without a vote. A vote in a skipped epoch is ignored. A later, better `keep_best` or a restart of the script
            withdraws the vote.
        """
        # Ignore votes in skipped epochs: they all have the same model, which early stopping takes for a plateau.
        if self._attached and os.getpid() == self._pid and not (vote and self._loop.skipping):
            self._connection.link.send(EndRun(vote))
            self._voted_at = self.step if vote else -1

    def withdraw_vote(self) -> None:
        """Withdraw the vote of `end_run(vote=True)`, if there is one."""
        if self._voted_at >= 0 and self._attached and os.getpid() == self._pid:
            self._connection.link.send(EndRun(vote=True, withdrawn=True))
            self._voted_at = -1

    def finish(self) -> Result:
        """End training on this node: wait until the nodes' models agree, load the result and write the model file.

        Further calls return the same result. Raises `DaemonLostError`, or the error that keeps the nodes' models from
        agreeing; the node is then detached. If the node leaves before the run has finished, raises `SystemExit` and
        writes no model file. Raises `ConfigError` if the loop has stopped early in a skipped epoch, and `TrainerError`
        after `detach`.
        """
        return self._finish_for(FinishReason.ASKED)

    def _finish_for(self, reason: FinishReason) -> Result:
        """Do the work of `finish`. Each end of the training leads here."""
        if self._result is not None:
            return self._result
        if os.getpid() == self._pid and (self._attached or self._early_exit.left):
            self._early_exit.end_script()
        if not self._attached or os.getpid() != self._pid:
            raise TrainerError(
                "node.finish() is not possible, as this script has left the run: by node.detach(), or after an error. "
                "To continue training and get the model of the whole run, run the script again"
            )
        with torch.inference_mode(False):  # the script may go on training the model
            try:
                self._loop.finish(reason)
                has_loaded = self._loads.has_other_weights()
                self._result = self._finish()
                for agreed in self._on_agreed:
                    agreed(has_loaded)
            finally:
                if self._attached:
                    self._leave(TrainerState.FINISHED if self._result else TrainerState.NONE)
        return self._result

    def detach(self) -> None:
        """Leave the run without a final model. The script can go on using model and optimizers."""
        if self._attached and os.getpid() == self._pid:
            self._detached_by_script = True
            if sys.exception() is None:  # after an error, as in a notebook, the same loop begins again
                self._loop.hand_over()
            with torch.inference_mode(False):  # the script may go on training the model
                with contextlib.suppress(AdpsgdError, RuntimeError):  # a restart resumes from what is published
                    self._replica.flush()
                self._leave(TrainerState.NONE)

    def trains(self, model: nn.Module) -> bool:
        """Return whether this node is attached and `model` shares a trained or frozen parameter with the joined one."""
        return self._attached and os.getpid() == self._pid and self._guard.holds(model)

    def __enter__(self) -> Node:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None:
            if isinstance(error, SystemExit) and not error.code and not self._early_exit.left:
                self._save_last_state()
            self.detach()
        elif os.getpid() == self._pid and (self._early_exit.left or not self._detached_by_script):
            self.finish()

    def leave_if_told(self) -> None:
        """Raise `SystemExit` if this node is asked to leave the run. Call it during long work between two steps.

        Several ranks must all call it equally often. They leave together, at the call after the one in which rank 0
        notices the request.
        """
        if self._attached and os.getpid() == self._pid and self._early_exit.must_stop:
            self._early_exit.end_script()

    def _own_strategy(self, pause: Pause, world: TrainerGroup | None) -> StepStrategy:
        """Return what the run's algorithm does in each step of a node that has one rank."""
        context = StepContext(
            header=self._header,
            replica=self._replica,
            daemon_wait=self._daemon_wait,
            pause=pause,
            model=self._training.model,
            optimizers=self._training.optimizers,
            world=world,
            samples=self._loop.steps.samples_under_way,
        )
        return step_strategy_of(self._connection.attached.algorithm, context)

    def _prepare_exits(self, user: UserState | None) -> None:
        """Create the saver of the script's state, and the handlers that save that state when the script has to end."""
        connection, training = self._connection, self._training
        sharded = self._group is not None and self._group.sharded
        saver = ShardedStateSaver if sharded else StateSaver
        self._saver = saver(
            connection.attached.state_folder,
            self._header,
            training.optimizers,
            connection.step_event,
            self._frozen,
            user,
            None
            if sharded  # a sharded model is published only while all ranks make steps
            else LeavingCallbacks(
                self._replica.flush, lambda: self._daemon_wait.wait(lambda: self._header.command is Command.STOP)
            ),
            self._reader,
            training.copies.averages,
            training.called,
        )
        self._early_exit = EarlyExit(self._view, lambda: self._progress().samples, connection.link.check, self.detach)
        self._urgent_save = UrgentSave(self._header, self._interrupted)
        self._exit_handlers = ExitHandlers(self.detach, always=connection.child is not None, save=self._save_last_state)

    def _scaled_rate(self) -> ScaledRate:
        """Return what multiplies the optimizers' learning rates, by the gain or by the factor of `scale_lr`."""
        training = self._training
        # The gain is the factor on the learning rate that `adascale` measures; it is 0 in a run without `adascale`.
        if self._view.rate_factor:
            return ScaledRate(
                training.optimizers,
                self._loop.own_batch.rate_factor,
                scales_decay=True,
                decay=self._loop.own_batch.decay,
                run_step=self._run_step,
                report=functools.partial(setattr, self._header, "ruled_out"),
            )
        fixed = GrowingFactor(self._rate_factor, lambda: self._progress().fraction)
        return ScaledRate([one for one in training.optimizers if training.scale_lr and is_known(one)], fixed)

    def _watch_model(self) -> None:
        """Start watching what the script does to its model between steps, such as loading or pruning weights."""
        training = self._training
        training.copies.averages.joined()
        self._own_buffers = OwnBuffers(training.model, self._replica.exchanged)
        self._loads = LoadWatch(
            training,
            self._header,
            self._view,
            self._wake_daemon,
            trained=self._view.global_steps + self._view.step > 0,
            visible=isinstance(self._connection.model_buffer, SharedModelBuffer),
            flush_log=self._script_log.flush,
        )
        self._guard.start(lambda: self._save_last_state() if self._loop.steps.made else None)
        self._frozen.pruning.start(self.run_id, lambda: self._loop.skipping)

    def _hook_steps(self, pause: Pause) -> StepHooks:
        """Put together the work of each step, and register it on the optimizers."""
        connection, training, group = self._connection, self._training, self._group
        folder, is_late = Path(connection.attached.state_folder), bool(self._view.rate_factor) and self._loop.has_donor
        step = Step(
            connection=connection,
            view=self._view,
            training=training,
            loop=self._loop,
            loop_steps=self._loop_steps,
            strategy=self._strategy,
            replica=self._replica,
            emulation=Emulation.of(connection.attached, self._header, connection.link, device_waiter(training.model)),
            pause=pause,
            saver=self._saver,
            moments=MomentsSaver(folder, self._header, training.optimizers, self._reader),
            late_start=LateStart(
                training.optimizers if is_late else (),
                self._rate,
                self._header,
                self._run_step,
                folder if group is None else None,  # all ranks would have to load the moments in the same step
                self._view,
            ),
            gradients=GradientSampler(self._trained_parameters, self._header),
            loads=self._loads,
            frozen=self._frozen,
            log=self._script_log,
            exit_handlers=self._exit_handlers,
            leave_if_told=self.leave_if_told,
        )
        return StepHooks(
            training.optimizers,
            step.prepare,
            step.complete,
            begin=step.begin,
            before_other=step.defer_sigterm,
            after_other=self._exit_handlers.step_ended,
            failed=self._step_failed,
            counted_index=training.counted_index,
            check_optimizer=self._guard.check,
            count_skipped=group is not None,
            scalers=self._rate.scalers,
            watch_closure=self._loop.own_batch.divided.watch_closure,
            sampler=step.gradients,
        )

    def _trained_parameters(self) -> list[torch.Tensor]:
        tensors = (entry.current() for entry in self._training.guard.inventory.exchanged)
        return [tensor for tensor in tensors if isinstance(tensor, torch.nn.Parameter)]

    def _finish(self) -> Result:
        """Wait until the nodes' models agree, load the common model, and write it to the model file."""
        link, attached = self._connection.link, self._connection.attached
        self._hooks.remove()
        self._loads.close()
        self._script_log.close()
        reshard(self._training.model)
        self._guard.compare_model()
        self._strategy.stop()
        _show_evaluated(self._training.optimizers)
        self._replica.flush()
        self._header.trainer_state = TrainerState.SETTLING
        link.send(FinalConsensus(self._frozen.encoded(), self._frozen.comparison.at_end(), self._frozen.samples()))
        # A daemon that leaves the run still asks for a last checkpoint, which no step would trigger any more.
        agreed = self._agreed = link.receive(Agreed, None, meanwhile=self._saver.save_if_requested)
        self._strategy.stop()
        self._early_exit.end_script(  # the node may have been asked to leave meanwhile
            without_the_others=bool(self._header.leaving) and math.isinf(agreed.consensus_distance)
        )
        self._replica.load_final_values()
        # The other ranks of a sharded model load the final values by themselves.
        if not (agreed.apart or agreed.best or (self._group is not None and self._group.sharded)):
            self._loop.agreement.agree_on_final_model()
        self._frozen.set_batch_counters(agreed.steps_total)
        if agreed.members > 1:
            self._training.copies.averages.agreed()
        if agreed.members > 1 and self._connection.attached.output and not agreed.best:
            if self._loop.epoch_ends.uses is None or not self._loop.epoch_ends.uses.has_common_buffers:
                self._own_buffers.warn_of_changed()
            self._frozen.pruning.warn_of_own_masks()
        if agreed.best:
            self._take_best(Path(agreed.best))
        path, failure = self._save(agreed) if attached.output else (None, "")
        if path is not None and is_model_of(self._model_folder, path) and not failure:
            write_pretrained_files(self._training.model, path.parent)
        self._header.trainer_state = TrainerState.FINISHED
        link.send(Saved(str(path) if path else "", failure))
        if agreed.apart:
            raise DisagreementError(
                f"{agreed.apart}. This node's own trained model is in {path}, and can be used" if path else agreed.apart
            )
        return result_of(agreed, path)

    def _take_best(self, path: Path) -> None:
        """Load the model of the run's best evaluation from `path`, in place of the nodes' final common model.

        The common model stays in the model buffer, as other nodes may still exchange with this node. So the script's
        tensors are moved out of that buffer first.
        """
        self._replica.release()
        self._released = True
        own = evaluator_of(path) == self.name
        take_best(self._training.model, path, () if own else self._frozen.local)

    def _save(self, agreed: Agreed) -> tuple[Path, str]:
        """Write the model file; return its path, and the reason for a failure or else an empty string.

        If the disk is full or not writable, the daemon is to write the file at that path later. If the daemon lacks
        some of the tensors, the model is written to a temporary folder instead, where that is possible.
        """
        attached, model = self._connection.attached, self._training.model
        if agreed.written:
            return Path(agreed.written), ""
        try:
            return self._write_model(agreed), ""
        except TrainerError as error:
            if not isinstance(error.__cause__, OSError):
                raise
            path, why = self._model_folder / MODEL_FILE, error.__cause__.strerror or str(error.__cause__)
        if not self._frozen.files_complete and not agreed.best:  # only this process has the whole model
            with contextlib.suppress(TrainerError, OSError):  # if this fails too, leave the file to the daemon
                other = Path(tempfile.mkdtemp(prefix=f"{attached.run_id}.{attached.node}."))
                saved = save_model(other, model, attached, agreed)
                warn(f"cannot write the trained model to {path}: {why}. The model is in {saved} instead")
                return saved, ""
        warn(
            f"cannot write the trained model to {path}: {why}. Correct this error, and leave the node running: the "
            "node keeps the trained model, and writes this file as soon as it can"
        )
        return path, why

    def _write_model(self, agreed: Agreed) -> Path:
        """Write the model file to the output folder, and return its path."""
        return save_model(self._model_folder, self._training.model, self._connection.attached, agreed)

    @property
    def _model_folder(self) -> Path:
        attached = self._connection.attached
        return Path(attached.model_folder or attached.output)

    def _leave(self, state: TrainerState) -> None:
        """Detach: remove all hooks and handlers, save a last state, and close the connection to the daemon.

        state: what the daemon is told: `FINISHED` if the script has the run's final model, else `NONE`.
        """
        self._attached = False
        self._run.forget()
        self._urgent_save.close()
        self._exit_handlers.close()
        self._hooks.remove()
        self._loads.close()
        self._script_log.close()
        self._loop.close(finished=state is TrainerState.FINISHED)
        self._loop_steps.close()
        self._rate.remove()
        self._guard.stop()
        self._frozen.pruning.stop()
        self._strategy.stop()
        self._strategy.close()
        self._daemon_wait.close()
        child = self._connection.child
        # If the daemon ends with this script, its last checkpoint needs the state, even if it has not asked for it.
        last = self._exit_handlers.terminated or (child is not None and child.is_running)
        if self._exit_handlers.terminated and not (self._exit_handlers.in_step or self._strategy.waits):
            self._saver.abandon_step()  # SIGTERM has waited for the optimizer that was stepping, if any
        self._saver.close(unasked=last and state is TrainerState.NONE)
        self._frozen.comparison.close()
        self._header.trainer_state = state
        os.eventfd_write(self._connection.step_event, 1)  # other nodes may be waiting for this node's next step
        try:
            self._close_device()
        finally:
            # The script may call `join` again, and cannot open a second connection to the daemon that started it.
            if self._detached_by_script and self._connection.child is None:
                self._connection.link.keep()
            self._connection.link.close()
            self._connection.model_buffer.close()
            os.close(self._connection.step_event)
            if child is not None and state is not TrainerState.FINISHED:
                child.stop(already_leaving=bool(self._header.leaving))

    def _save_last_state(self) -> None:
        """Save the optimizers' state for the next start, when the script exits without `finish`, as at a time limit."""
        if self._attached and os.getpid() == self._pid and not (self._group and self._group.sharded):
            self._saver.close(unasked=True)

    def _close_device(self) -> None:
        """Move the model's tensors out of the model buffer, unless that is done, and release the device's resources."""
        try:
            self._reader.close()
        finally:
            if not self._released:
                self._replica.release()

    def _step_failed(self) -> None:
        """Detach after an error in the node's part of a step, as no step may follow a half-finished one."""
        if self._attached:
            self._leave(TrainerState.NONE)

    def _loop_host(self, *, stops_alone: bool) -> LoopHost:
        """Return what the `Loop` needs of this node. `LoopHost` explains `stops_alone`."""
        group, header, link = self._group, self._header, self._connection.link

        def left_for_each() -> float:
            progress = read_progress(header, None)
            return (progress.target_samples - progress.samples) / progress.nodes

        def ended() -> bool:
            return not self._attached or header.stopping

        assigned = AssignedSamples(header.assigned, self._wake_daemon, link.check, ended, left_for_each)
        source = Source(
            run=self._run.read,
            position=lambda: self._progress().samples,
            place=lambda: read_place(self._view),
            assigned=assigned if group is None or group.rank.number == 0 else None,
            relay=lambda key, decide: (
                (decide() if group is None else group.relay(key, decide)) if self._attached else None
            ),
        )
        proposed = header if group is None or group.rank.number == 0 else new_view()  # only rank 0's metric counts
        plateau = Channel(lambda: self._view.plateau, functools.partial(setattr, proposed, "own_plateau"))
        return LoopHost(
            source=source,
            progress=self._progress,
            count=self._count_samples,
            seed=self.seed,
            order_seed=(group and group.run_seed) or RunSeed(header.assigned, self._wake_daemon, link.check, ended),
            compare_data=lambda sums: link.send(DataRead(sums)),
            header=header,
            view=self._view,
            # With allreduce, all nodes must change the rate at the same step, so each scheduler follows its own metric.
            plateau=plateau if stops_alone else UNSHARED,
            run_id=self.run_id,
            rank=DataParallelRank(0, 1) if group is None else DataParallelRank(group.rank.number, group.rank.count),
            target_steps=self._connection.attached.target_steps,
            target_epochs=self._connection.attached.target_epochs,
            stops_alone=stops_alone,
            between_batches=self._between_batches,
            save_last_state=self._save_last_state,
            finish=self._finish_for,
            keeps_best=lambda: self._keeps_best,
            vote_to_end=functools.partial(self.end_run, vote=True),
            script_folder=self._connection.attached.script_folder,
            number=self._connection.attached.training,
            agreement=self._agreement_host(),
        )

    def _agreement_host(self) -> AgreementHost:
        """Return what `Agreements` needs of this node. The strategy and the handlers do not exist yet."""
        leads = self._group is None or self._group.rank.number == 0
        layout = self._connection.model_buffer.layout
        return AgreementHost(
            is_on=self._connection.attached.agrees_on_epochs,
            header=self._header,
            view=self._view,
            layout=layout,
            replica=self._replica,
            requests=Requests(self._header, self._daemon_wait, self._wake_daemon, ELEMENT_BYTES * layout.elements)
            if leads
            else None,
            all_ranks_come=None if self._group is None or self._group.sharded else self._group.meeting.all_come,
            without_steps=lambda: self._strategy.without_steps(),
            uninterrupted=lambda: self._exit_handlers.uninterrupted(),
            set_batch_counters=self._frozen.set_batch_counters,
            batch_count=self._frozen.batch_count,
            frozen=self._frozen.compared,
        )

    def _progress(self) -> Progress:
        """Return the run's progress. Unlike `progress`, this does not note that the script has read it."""
        script = self._header.script_target  # the daemon may not have read it yet
        return read_progress(self._view, self._loop.epoch_samples, self._strategy.totals(), script)

    def _run_step(self) -> int:
        """Return the steps that one machine would have made since this script's optimizers began."""
        steps = self._loop.steps
        return steps.steps_at(self._progress().weighted_samples - steps.passes.origin)

    def _ended(self) -> bool:
        """Return whether the run has reached its target, or this node stops."""
        if not self._attached or (self._view.leaving and self._early_exit.must_stop):
            return True
        told = self._view.stopping
        if ended := self._strategy.agrees_to_stop(told) if self._strategy.acts else told:
            mark_ended(self._header)
        return ended

    def _between_batches(self) -> None:
        """Do the work of `should_stop` for a loop that does not ask it, and raise `SystemExit` if the node leaves.

        Does nothing outside the training thread.
        """
        if threading.get_ident() == self._thread and self._attached and os.getpid() == self._pid:
            self._saver.loop_checked_stop()
            self._replica.count_published()
            if self._view.leaving and not self._loop.defers_stop:
                self.leave_if_told()

    def _count_samples(self, samples: int) -> None:
        """Count samples that belong to no step, such as those that `drop_last` leaves out."""
        if self._attached:
            self._header.samples += samples
            self._replica.set_progress(self._header.step, self._header.samples)
            self._wake_daemon()

    def _count_published(self) -> None:
        """Mark published chunks as ready for the daemon. Does nothing outside the training thread."""
        if threading.get_ident() == self._thread:  # a call by another thread would break a CUDA graph capture
            self._replica.count_published()

    def _wake_daemon(self) -> None:
        """Make the daemon read the model buffer's header."""
        if self._attached:
            os.eventfd_write(self._connection.step_event, 1)

    def _interrupted(self) -> None:
        """Save the last state at the daemon's signal, in a step that will not be completed because the node leaves."""
        self._saver.save_interrupted_step()
        if self._saver.between_steps:
            self.leave_if_told()

    def _rate_factor(self, optimizer: Optimizer) -> float:
        """Return the full factor of `scale_lr` for the nodes that train; 1 unless the algorithm averages parameters."""
        nodes = self._progress().nodes if self._connection.attached.algorithm in AVERAGING else 1
        return rate_scale(nodes, adaptive=is_adaptive(optimizer))


def loop_of(node: Node) -> Loop:
    """Return the loop of a node, for the callbacks of frameworks and for `--auto`."""
    return node._loop


def finish_for(node: Node, reason: FinishReason) -> Result:
    """Like `Node.finish`, for an end that the script has not asked for."""
    return node._finish_for(reason)


def final_result(node: Node) -> Result | None:
    """Return what `finish` has returned; None if the nodes have not agreed on their model."""
    return node._result


def noticed_pause(node: Node, what: str) -> AbstractContextManager[None]:
    """Like `Node.busy`, for a pause that the script has not announced: it may be a hang, and no node waits for it."""
    return node._pauses.pause(what)


def note_loss(node: Node, loss: SupportsFloat, *, is_sum: bool = False) -> None:
    """Report a loss that `--auto` has found. Unlike `Node.log`, this does not imply that a step has ended."""
    node._header.loss_is_sum = is_sum
    node._script_log.note({"loss": loss})


def before_load(node: Node, report_loss: Callable[[], None]) -> None:
    """Call `report_loss` when the script loads weights, as the latest loss decides whether they stay."""
    node._loads.report_loss = report_loss


def when_agreed(node: Node, agreed: Callable[[bool], None]) -> None:
    """Call `agreed` once the script has the run's model, with whether it had loaded weights after its last step."""
    node._on_agreed.append(agreed)


def announce_epochs(node: Node, first: int, end: int) -> None:
    """Tell the other nodes that the script has had the epochs from `first` up to `end`."""
    if os.getpid() == node._pid:
        with contextlib.suppress(DaemonLostError):  # the next step reports that
            node._connection.link.send(EpochsHad(first, end))


def announced_epochs(node: Node, *, of_members: bool = False) -> tuple[EpochSpan, ...]:
    """Return the epochs that the scripts of some nodes have had; nothing before the nodes have agreed.

    of_members: only those of the nodes that have finished together with this one.
    """
    if node._agreed is None:
        return ()
    return node._agreed.had_by_members if of_members else node._agreed.had


def add_remark(node: Node, remark: str) -> None:
    """Make the node's last log line a warning with this clause: "training has ended, but <remark>; ...".

    It also works after `finish`, as the daemon reads the header when the script has ended.
    """
    node._header.add_remark(remark)


def _show_evaluated(optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Switch schedule-free optimizers to evaluation mode, whose parameters are the result of the training."""
    for optimizer in optimizers:
        evaluate = getattr(optimizer, "eval", None)
        if callable(evaluate) and any(group.get("train_mode") for group in optimizer.param_groups):
            evaluate()
