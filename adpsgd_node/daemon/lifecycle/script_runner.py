"""Run the script of a node, and serve the control socket of each of its starts."""

from __future__ import annotations

import asyncio
import shlex
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from adpsgd_node.config import (
    AUTO_VARIABLE,
    REPEATED_VARIABLE,
    SCRIPT_FOLDER_VARIABLE,
    WRITER_VARIABLE,
    child_environment,
    join_text,
)
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.leaving.drain import own_limit_s
from adpsgd_node.daemon.leaving.finished_run import confirm_finished_with_peers
from adpsgd_node.daemon.lifecycle.hosted_training import HostedTraining
from adpsgd_node.daemon.lifecycle.monitoring import Monitoring
from adpsgd_node.daemon.lifecycle.trainings import Trainings
from adpsgd_node.daemon.run.next_commands import PREFIX_VARIABLE
from adpsgd_node.daemon.runtime.task import Tasks, in_thread
from adpsgd_node.daemon.script.identity import script_digest
from adpsgd_node.daemon.script.process_tree import handles_signal
from adpsgd_node.daemon.script.project import writer_of
from adpsgd_node.daemon.script.script import Script, with_hash_seed
from adpsgd_node.daemon.script.script_output import NamedSink
from adpsgd_node.daemon.script.supervise import (
    Connected,
    Exited,
    GaveUp,
    Started,
    Supervisor,
    SupervisorConfig,
    SupervisorEvent,
)
from adpsgd_node.daemon.script.terminal import size_variables
from adpsgd_node.daemon.script.trainer_link import LinkHost, TrainerLink
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE, command_with
from adpsgd_node.daemon.script.warning_log import WarningLog
from adpsgd_node.daemon.status.last_line import MAX_END_LENGTH
from adpsgd_node.errors import AdpsgdError, ConfigError, NothingLeftError, RunFinishedError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.resume.files.aside_file import ASIDE_FOLDER
from adpsgd_node.resume.files.journal import put_all_back
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.resume.training_folders import script_folders
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.wire.script_warning import Purpose, ScriptWarning
from adpsgd_node.wire.trainer import Attach, Attached

LINK_END_S = 2.0
"""How long to wait after the script's end until its control socket has been read to the end."""


class ScriptRunner:
    """The script of a node: one that the daemon supervises, or the one that has started the daemon."""

    def __init__(
        self,
        config: NodeConfig,
        trainings: Trainings,
        metrics: Metrics,
        tasks: Tasks,
        must_end: Callable[[], bool],
    ) -> None:
        """must_end: returns whether the node has to end, so that the end of the script is no failure."""
        self._config = config
        self._trainings = trainings
        self._node = trainings.first.node
        """The node of the first training, whose record says whether the script has to run."""
        self._metrics = metrics
        self._tasks = tasks
        self._must_end = must_end
        self._log = EventLog("app", max_length=MAX_END_LENGTH)
        self.supervisor: Supervisor | None = None
        """None: this daemon has not started a script."""
        self._environment: dict[str, str] = {}
        """The environment in which the supervisor starts the script, also at later starts."""
        self._link_task: asyncio.Task[None] | None = None
        """Serves the control socket of the script that the supervisor started last."""
        self.exit: Exited | None = None
        """How the last attempt to run the script ended; None: it still runs, or this daemon did not start it."""
        self._steps_before = 0
        """Steps in the model buffer's header when the running script attached."""
        self._samples: dict[int, int] = {}
        """The run's samples in each training, by its number."""
        self.is_over = False
        """Whether the script has ended, and is not started again."""
        self.already_finished: RunFinishedError | None = None
        """Why the script was not started."""
        self.why_given_up = ""
        """Why the script was not started again after a failure; empty if it has not been given up."""

    def serve_starter(self, starter: socket.socket) -> None:
        """Serve the trainer that has started this daemon."""
        self._tasks.start("trainer link", self._serve_trainer(starter))

    @property
    def _monitoring(self) -> Monitoring:
        return self._trainings.present.monitoring

    @property
    def _has_result(self) -> bool:
        """Whether the script has got the run's model in its first training."""
        return self._node.phase is Phase.FINISHED or self._trainings.first.host.last_files.are_under_way

    def supervise(self, command: tuple[str, ...], output: NamedSink, *, for_people: bool) -> None:
        """Start the script under a supervisor.

        command: arguments for python. output: receives the script's output, which has no prefix if it is `for_people`.
        """
        script = Script.of(command).unchanged(self._config.run) if self._config.trainer.auto else Script.of(command)
        self._node.script, self._node.training.script_command = script_digest(command), command
        prefix_columns = 0 if for_people else output.prefix_columns
        environment = child_environment(overrides=size_variables(prefix_columns))
        if self._config.trainer.auto:
            environment[AUTO_VARIABLE] = self._config.trainer.auto_options.encode()
            address = self._node.session.membership.swim.self_member.address
            environment[WRITER_VARIABLE] = writer_of(self._config, address)
        environment[SCRIPT_FOLDER_VARIABLE] = str(self._node.checkpointing.folder.absolute() / SCRIPT_FOLDER)
        environment.pop(PREFIX_VARIABLE, None)
        typed = shlex.split(environment.pop(TYPED_VARIABLE, "")) or sys.argv[1:]
        self._environment = with_hash_seed(environment, self._config.run)
        self.supervisor = Supervisor(
            script,
            output,
            self._on_script,
            environment=self._environment,
            config=SupervisorConfig(
                terminal=True, max_restarts=self._config.max_restarts, auto=self._config.trainer.auto
            ),
            warnings=WarningLog(
                partial(command_with, typed=typed, config=self._config, by_token=bool(join_text())), self._on_message
            ),
        )
        store = self._node.run_store
        is_other_command = store.is_finished and not isinstance(
            store.finished_error(self._node.script), NothingLeftError
        )
        store.awaits_reset = is_other_command and bool(join_text())
        self._tasks.start("supervise", self._run_script(self.supervisor))

    async def _run_script(self, supervisor: Supervisor) -> None:
        """Run the script to its final end, unless this node's work is done already."""
        if not await self._has_work() and not await self._follows_new_run():
            await self._put_files_back()
            self.already_finished = self._node.run_store.finished_error(self._node.script)
            self.is_over = True
            self._node.watch.notify()
            return
        self._node.run_store.awaits_reset = False
        try:
            self.exit = await supervisor.run(self._trained_samples, self._wants_restart)
        except AdpsgdError as error:
            self._node.fail(error)
        await self._put_files_back()
        if self._link_task is not None:  # the script's last message says how the run ended
            await asyncio.wait({self._link_task}, timeout=LINK_END_S)
        self.is_over = True
        self._node.watch.notify()

    def _trained_samples(self) -> int:
        """Return a count of samples that grows while the script advances any of its trainings."""
        self._samples |= {one.number: one.node.run_store.samples for one in self._trainings.all_open}
        return sum(self._samples.values())

    async def _wants_restart(self) -> bool:
        """Return whether the script has ended only to start again, and keep its optimizers' state for that start."""
        asking = [one.node for one in self._trainings.all_open if one.node.takes_restart_request()]
        if asking and self._link_task is not None:
            await asyncio.wait({self._link_task}, timeout=LINK_END_S)
        for node in asking:
            await node.checkpointing.keep_stopped()
        return bool(asking)

    async def _follows_new_run(self) -> bool:
        """Wait for the first machine's `--fresh` if this one has a token and another command; return whether it came.

        Where each machine has a shell loop over experiments, the first machine may still be in the previous one.
        """
        node, store, limit_s = self._node, self._node.run_store, self._config.network.join_timeout_s
        if not store.awaits_reset:
            return False
        self._log.notice(
            f"another script, or other arguments, have finished the run {node.run_id!r}, so this node waits until the "
            "first machine starts a new one with --fresh"
            + (f", for up to {limit_s:g} s (--join-timeout)" if limit_s else "")
        )
        await node.watch.until(lambda: not store.is_finished or self._must_end(), limit_s or None)
        return not store.is_finished

    async def _put_files_back(self) -> None:
        for folder in script_folders(self._node.checkpointing.folder / SCRIPT_FOLDER):
            if (folder / ASIDE_FOLDER).exists():  # the script was killed while it skipped
                for problem in await in_thread(partial(put_all_back, folder)):
                    self._log.warning(problem)

    async def _has_work(self) -> bool:
        """Return whether the run has more to train, or the same command has not ended well after the training."""
        node, store, experiment = self._node, self._node.run_store, self._trainings.first.host.experiment
        store.supervises, command = True, node.training.script_command
        has_later = await in_thread(self._trainings.recorded.has_later)
        if store.script_is_due and has_later:  # a later training may be unfinished, which goes on after an edit, too
            store.repeats_script = True
        elif store.script_is_due:
            changes = await in_thread(partial(experiment.changes, command))
            is_same = store.record.script in ("", node.script)
            store.repeats_script = is_same if changes is None else not changes.without_resuming().command
        if node.run.state.begun_ms or store.is_finished:
            self._environment[REPEATED_VARIABLE] = "1"
        if store.is_finished and store.record.stopped_early and not (store.repeats_script or has_later):
            changes = await in_thread(partial(experiment.changes, command))
            if changes and changes.without_resuming():  # the script may have got more patience
                store.undo_early_stop()
        if not await confirm_finished_with_peers(node):
            return True
        if not store.repeats_script:
            if not store.awaits_reset:  # the changed experiment is yet to be trained
                await in_thread(partial(experiment.warn_if_edited, command))
            return False
        if node.phase is Phase.JOINING:  # the script needs no other node
            node.enter(Phase.IDLE)
        return True

    def _on_message(self, message: ScriptWarning) -> None:
        """Keep what the script says of its state."""
        collector = self._monitoring.report.evidence_collector
        if message.purpose is Purpose.SUMMARY:
            collector.summary = tuple(message.message.splitlines())

    def _on_script(self, event: SupervisorEvent) -> None:
        """Log and record a start or end of the script, and serve the control socket of a new one."""
        node = self._trainings.present.node
        if isinstance(event, Exited) and node.script_end_error is not None and self.supervisor is not None:
            self.supervisor.disable_restarts()  # a restarted script would end in the same way
        if isinstance(event, Exited):  # also for a script that has never attached
            self._metrics.trainer_exited()
            if event.succeeded and not self._must_end():  # a script that is told to stop may exit with 0, too
                for training in self._trainings.all_open:
                    training.node.script_ended_well()
            elif self._has_result and not self._node.run_store.ended_early:
                self._environment[REPEATED_VARIABLE] = "1"
        self._monitoring.report.evidence_collector.script_changed(event, asyncio.get_running_loop().time())
        match event:
            case Started(pid, link, attempt):
                self._log.info("script started", pid=pid, attempt=attempt)
                self._trainings.script_started()
                self._monitoring.report.restarts = attempt - 1
                self._metrics.trainer_started(restarted=attempt > 1)
                self._link_task = self._tasks.start(f"trainer link {attempt}", self._serve_trainer(link))
            case Connected(link):
                self._link_task = self._tasks.start("trainer link by path", self._serve_trainer(link))
            case Exited() if event.succeeded or self._must_end():
                self._log.info(f"script {event}", ran_s=event.ran_s)
            case Exited():
                pass  # the next event, a restart or giving up, is logged
            case GaveUp(last, restarts, why) if why:
                self._node.failed = node.failed = not self._must_end()
                self.why_given_up = f"the script {last} and was not started again: {why}"
                self._log.error(f"script {last}; it is not started again: {why}", restarts=restarts)
            case GaveUp(last, restarts):
                self._node.failed = node.failed = not self._must_end()
                no_more = (
                    f"--max-restarts {self._config.max_restarts} allows no more restarts"
                    if self._config.max_restarts == self._config.trainer.max_restarts
                    else "with --algorithm allreduce the other nodes cannot wait for it"
                )
                self.why_given_up = f"the script {last} and was not started again, because {no_more}"
                self._log.error(
                    f"script {last}; it is not started again, because {no_more}. {last.advice}, then start this node "
                    "again",
                    restarts=restarts,
                )

    async def _serve_trainer(self, link_socket: socket.socket) -> None:
        """Serve the control socket of one trainer until the trainer ends, or has finished its training."""
        link = TrainerLink(link_socket, self._link_host(self._trainings.present), self._on_attach)
        try:
            await link.serve()
        finally:
            if self.supervisor is None:
                self.is_over = True
            self._node.watch.notify()

    def _link_host(self, training: HostedTraining) -> LinkHost:
        host = training.host.link_host()
        return replace(
            host,
            attach=partial(self._attach, training, host.attach),
            stepped=partial(self._stepped, training, host.stepped),
            choose=self._choose,
        )

    async def _choose(self, link: TrainerLink, frame: Attach) -> LinkHost:
        """Return the callbacks of the training with which a script attaches. Raises `AdpsgdError`."""
        earlier = self._trainings.present.node
        # The last message of the script's previous training may still be unread.
        if not await earlier.watch.until(lambda: earlier.link in (None, link), LINK_END_S):
            assert earlier.link is not None, "it is still there"
            if earlier.link.pid != frame.pid and earlier.link.has_trainer:
                raise ConfigError(
                    "another process of this script has joined already: let only one of its processes train"
                )
            await earlier.watch.until(lambda: earlier.link is None or not earlier.link.has_trainer)
        await earlier.watch.until(lambda: not self._trainings.present.host.last_files.are_under_way)
        if earlier.link is link:
            earlier.link = None
        training = await self._trainings.begin(frame)
        training.node.link = link
        return self._link_host(training)

    def _attach(
        self, training: HostedTraining, attach: Callable[[Attach], tuple[ModelBuffer, Attached]], frame: Attach
    ) -> tuple[ModelBuffer, Attached]:
        """Attach a trainer by `attach`, the callback of `TrainerHost`, and note from which step it goes on."""
        model_buffer, attached = attach(frame)
        model_buffer.header.drain_timeout_s = self._config.drain_timeout_s or own_limit_s(training.node)
        training.monitoring.hang_detector.begin(model_buffer.header.step)
        self._steps_before = model_buffer.header.step
        return model_buffer, attached

    def _stepped(self, training: HostedTraining, stepped: Callable[[], None]) -> None:
        """Inform the supervisor that the script makes steps, then call `stepped`, the callback of `TrainerHost`."""
        model_buffer = training.node.training.model_buffer
        if self.supervisor is not None and model_buffer is not None and model_buffer.header.step > self._steps_before:
            self.supervisor.mark_stepped()
        stepped()

    def _on_attach(self) -> None:
        """Inform the supervisor that the script has called `adpsgd_node.join`."""
        if self.supervisor is not None:
            self.supervisor.mark_attached()

    def offer_signal(self, number: signal.Signals) -> bool:
        """Pass SIGUSR1 or SIGUSR2 on to the script if the script handles it; return whether it does."""
        link = self._trainings.present.node.link
        trainer_pid = link.pid if link is not None else 0
        if self.supervisor is not None:
            return self.supervisor.offer_signal(number, trainer_pid)
        # The script has started this daemon, so the signal was sent to all its processes, and it has got its own.
        return handles_signal(trainer_pid, number)
