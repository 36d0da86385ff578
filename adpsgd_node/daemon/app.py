"""Create one node, run it, and shut it down in order: the composition root of `adpsgd-node up`."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shlex
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint.run_folder import CHECKPOINTS, RunFolder
from adpsgd_node.checkpoint.store import wait_for_lease
from adpsgd_node.config import AUTO_VARIABLE, child_environment, join_text, supports_control_sequences, wants_color
from adpsgd_node.core.membership.event import LoopLagged
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.credentials import credentials_of, open_secrets, read_token
from adpsgd_node.daemon.config.settings import NodeConfig, split_address
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import AdminHost
from adpsgd_node.daemon.control.command_files import CommandFiles
from adpsgd_node.daemon.control.commands import apply_live, export, set_target
from adpsgd_node.daemon.control.http import HttpServer, HttpSources, page_url, who_reaches
from adpsgd_node.daemon.control.invitation import BY_COMMAND, invite, join_command
from adpsgd_node.daemon.control.node_files import TOLD_TO_LEAVE, ExitNote
from adpsgd_node.daemon.finishing.finish import poisoned_error
from adpsgd_node.daemon.hosting.trainer_host import TrainerHost
from adpsgd_node.daemon.leaving.drain import Drain, DrainContext, ScriptEnding
from adpsgd_node.daemon.leaving.finished_run import confirm_finished_with_peers, linger, load_finished_model
from adpsgd_node.daemon.leaving.next_step import describe_files, files_of_run, has_final_model, next_step, store_command
from adpsgd_node.daemon.membership.identity import BootFile
from adpsgd_node.daemon.membership.own_address import advertised_address, with_port_of
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.problem_advice import MAY_HAVE_FINISHED
from adpsgd_node.daemon.run.next_commands import PREFIX_VARIABLE, continue_command
from adpsgd_node.daemon.runtime.disk import check_writable, watch_disks
from adpsgd_node.daemon.runtime.message_checks import MessageChecks
from adpsgd_node.daemon.runtime.process import collect_soon, keep_freed_memory, pulse
from adpsgd_node.daemon.runtime.stop import SSH_HINT, Stop, ends_with_ssh
from adpsgd_node.daemon.runtime.task import Tasks, in_thread, provide_threads, wait_for_threads
from adpsgd_node.daemon.script.identity import script_digest, script_name
from adpsgd_node.daemon.script.process_tree import handles_signal
from adpsgd_node.daemon.script.restart import is_refusal
from adpsgd_node.daemon.script.script import Script, with_hash_seed
from adpsgd_node.daemon.script.script_output import NamedSink, line_prefix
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
from adpsgd_node.daemon.script.trainer_link import TrainerLink
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE, command_with
from adpsgd_node.daemon.script.warning_log import WarningLog
from adpsgd_node.daemon.status.curve_feed import CurveFeed
from adpsgd_node.daemon.status.exposition import Exposition
from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.daemon.status.last_line import MAX_END_LENGTH, log_last_line
from adpsgd_node.daemon.status.live_line import LiveLine
from adpsgd_node.daemon.status.progress_log import ProgressLog
from adpsgd_node.daemon.status.report import StatusReporter
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import AdpsgdError, ConfigError, JoinError, PoisonedError, RunFinishedError, TrainerError
from adpsgd_node.ids import Address
from adpsgd_node.kernels import kernels
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.net.emulation import slowed
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Method, Stream, StreamMethod
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog, LogFormat, set_up_logging
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.telemetry.node_output import LOG_FILE, NodeOutput
from adpsgd_node.telemetry.node_state import Disk
from adpsgd_node.telemetry.output import Channel, LineWriter, own_terminals
from adpsgd_node.tracking.tracker import check_installed
from adpsgd_node.wire.commands import Exported, ExportRequest
from adpsgd_node.wire.trainer import Attach, Attached, Failed, pack

SCRIPT_GRACE_S = 10.0
"""Time between SIGTERM and SIGKILL for the script at the end of the run."""
RECONCILE_TIMEOUT_S = 10.0
"""How long to wait for open exchanges at the end of the run."""
SAME_SIGNAL_S = 1.0
"""When a script has started this daemon and both get a signal, the script passes it on within this time."""
LINK_END_S = 2.0
"""How long to wait after the script's end until its control socket has been read to the end."""
LAST_SEEN_AFTER_S = 10.0
"""After searching for its run this long, a node logs what it last knew of it."""
DISK_GRACE_S = 15.0
"""How long to wait for this node's own tasks at its end: one that writes to a disk that hangs never ends."""
CURVES_TIMEOUT_S = 20.0
"""How long a tracker may take to store the last points at the end of the run."""
READ_FILES_S = 5.0
"""How long the disk may take to show which checkpoint and model this node has, for its last message."""
SERVER_GRACE_S = 1.0
LEAST_GRACE_S = 0.2
CHECKPOINT_TIMEOUT_S = 60.0
"""How long a requested checkpoint may take, unless the request says otherwise."""
DEFECT_EXIT_CODE = 70
"""Exit code after a bug in this program (EX_SOFTWARE of sysexits.h); its traceback is in the log."""


def run(
    config: NodeConfig,
    script: tuple[str, ...] | None,
    trainer_fd: int | None,
    notes: Sequence[str] = (),
    *,
    invites: bool = False,
    again: str = "",
) -> int:
    """Run one node until its script ends, it is told to stop, or it cannot continue. Returns the exit code.

    `script`: arguments for python, to run under the node; or `trainer_fd`: a socket to the trainer that started this
    process. `notes`: warnings about how the node was started, for the log. `invites`: show the join token.
    `again`: the command that starts this node again, for its last message.
    """
    keep_freed_memory()  # before any thread starts
    out, error = sys.stdout.buffer, sys.stderr.buffer
    lines = LineWriter(out, error, terminals=own_terminals(out, error) if supports_control_sequences() else ())
    # A script that has started this daemon writes to the terminal itself, and would collide with the live line.
    terminal = Channel.ERROR in lines.terminals and trainer_fd is None
    writer = NodeOutput(lines, terminal=terminal, prefix=line_prefix(config.name))
    set_up_logging(
        config.name,
        level=config.log_level,
        form=config.log_format,
        write=writer.error,
        colored=sys.stderr.isatty() and wants_color(),
        terminal=terminal,
        copy=writer.copy,
    )
    for note in notes:
        EventLog("up").warning(note)
    try:
        app = App(config.with_absolute_folders(), script, trainer_fd, writer, invites=invites, again=again)
    except AdpsgdError as refusal:
        node_files.record_end(config.run, config.name, refusal.exit_code, str(refusal))
        raise
    collect_soon()
    try:
        return asyncio.run(_run(app))
    finally:
        writer.close(timeout_s=2.0)
        app.command_files.unlock_name()  # last, as commands take an unlocked name to mean that the log is complete


async def _run(app: App) -> int:
    """Run the app on the present event loop; return the exit code."""
    provide_threads()
    return await app.main()


class App:
    """The process of one node."""

    def __init__(
        self,
        config: NodeConfig,
        script: tuple[str, ...] | None,
        trainer_fd: int | None,
        writer: NodeOutput,
        *,
        invites: bool = False,
        again: str = "",
    ) -> None:
        self._again = again
        self._invites = invites
        self._config = config
        self._script = script
        self._starter = None if trainer_fd is None else socket.socket(fileno=trainer_fd)
        """Socket to the trainer that started this daemon; None: this daemon starts its script."""
        self._writer = writer
        self._output = NamedSink(config.name, writer, config.log_format)
        """Receives the script's output."""
        self._log = EventLog("app", max_length=MAX_END_LENGTH)
        self._tasks = Tasks(self._fault)
        self._credentials = credentials_of(config.network, config.name)
        self._transport = slowed(
            GrpcTransport(config.network.listen, credentials=self._credentials),
            factor=config.handicap.link_factor(config.name),
            bytes_per_s=config.handicap.link_bytes_per_s,
        )
        self._version = version("adpsgd-node")
        self._metrics = Metrics(
            version=self._version, run=config.run, node=config.name, algorithm=choice(config.algorithm)
        )
        self._message_checks = MessageChecks(self._metrics, lambda: self._bound_address)
        if config.tracker is not None:
            check_installed(config.tracker)
        self._curves: CurveFeed | None = None
        """Sends curves to a tracker; None: no tracker is configured."""
        self._node: DaemonNode
        self._trainer_host: TrainerHost
        self._bound_address: Address
        self._hang_detector: HangDetector
        self._report: StatusReporter
        self._exposition: Exposition
        self._progress: ProgressLog
        self._live_line: LiveLine
        self._supervisor: Supervisor | None = None
        self._link_task: asyncio.Task[None] | None = None
        """Serves the control socket of the script that the supervisor started last."""
        self._script_exit: Exited | None = None
        """How the last attempt to run the script ended; None: it still runs, or this daemon did not start it."""
        self._steps_before = 0
        """Steps in the model buffer's header when the running script attached."""
        self._script_over = False
        """Whether the script has ended, and is not started again."""
        self._code = DEFECT_EXIT_CODE
        """Exit code of this process."""
        self._already_finished: RunFinishedError | None = None
        """Why the script was not started."""
        same_signal_s = 0.0 if self._starter is None else SAME_SIGNAL_S
        self._stop = Stop(config.drain_timeout_s, notify=self._notify, kill=self._kill, same_signal_s=same_signal_s)
        self._drain: Drain | None = None
        """Set when this node begins to leave the run."""
        self._defect: BaseException | None = None
        """The exception that a bug in this program has caused; None: none has."""
        self._why = ""
        """Why this node ended; empty after a normal end of its script."""
        self.command_files = CommandFiles(config.run, config.name, self._admin_host(), log=config.folder / LOG_FILE)

    async def main(self) -> int:
        """Start everything, wait for the end, stop everything. Returns the exit code."""
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_loop_error)
        self._stop.watch_signals(self._offer_signal)
        command_files = self.command_files
        http: HttpServer | None = None
        try:
            # first, as another node with this name would use the same folders and often the same ports
            command_files.lock_name()
            check_writable(self._config.folder)
            await self._build()
            self._writer.open_copy(self._config.folder / LOG_FILE)
            await in_thread(partial(store_command, self._config.folder, self._again))
            await command_files.open()
            self._tasks.start("admin socket", command_files.keep())
            http = await self._serve_http()
            if self._starter is None and TYPED_VARIABLE not in os.environ and ends_with_ssh():
                self._log.notice(SSH_HINT)
            self._start()
            await self._node.watch.until(self._must_end)
            self._code = await self._conclude()
        except AdpsgdError as error:
            (self._log.error if error.exit_code else self._log.notice)(str(error))
            self._why = str(error)
            await self._tell_starter(error)
            if isinstance(error, TrainerError | PoisonedError):
                self._node.failed = True
            self._code = error.exit_code
        finally:
            await self._shut_down(http)
        if hasattr(self, "_live_line"):
            self._live_line.conclude(loop.time(), self._node.run_progress())
        if self._defect is not None:
            self._code, self._why = DEFECT_EXIT_CODE, "a bug in adpsgd-node ended it; the traceback is in its log"
        self._record_end(self._code, self._why)
        answers, folder = await wait_for_threads(LEAST_GRACE_S), None
        with_model = self._code == 0 and self._wrote_model()
        if answers and not with_model:
            answers, folder = await self._read_files()
        if not answers:
            folders = {str(self._config.folder), str(self._config.checkpoint.checkpoints or self._config.folder)}
            self._log.warning(
                f"the disk of {' or '.join(sorted(folders))} does not answer, so this node ends before all its files "
                "are written: the newest checkpoint or model file may be incomplete. Older checkpoints can still be "
                "used: check the disk, then start this node again"
            )
        if with_model:
            log_last_line(self._node, self._node.run_progress(), self._node.session.samples, self._again)
        else:
            self._log_next_step(folder, disk_answers=answers)
        if not answers or (self._defect is None and self._drain is not None and self._drain.cut_off):
            self._writer.close(timeout_s=LEAST_GRACE_S)
            os._exit(self._code)  # cancelled work may still have a thread, for which asyncio would wait
        return self._code

    def _record_end(self, exit_code: int, why: str) -> None:
        """Write how this node has ended. Commands read that once its name is unlocked."""
        config = self._config
        node_files.record_end(config.run, config.name, exit_code, why, holds_name=self.command_files.holds_name)

    async def _read_files(self) -> tuple[bool, RunFolder | None]:
        """Return whether the disk answers, and what it holds of the run."""
        config = self._config
        read = partial(files_of_run, config.folder, config.run, config.checkpoint.checkpoints)
        try:
            return True, await asyncio.wait_for(in_thread(read), READ_FILES_S)
        except TimeoutError:
            return False, None

    def _log_next_step(self, folder: RunFolder | None, *, disk_answers: bool) -> None:
        """Log the last line of a node that has not written a model: what it has, and what to type next."""
        end = ExitNote(run=self._config.run, node=self._config.name, exit_code=self._code, why=self._why)
        # A node that could not start may have been refused because the files are those of another node.
        sentences = [describe_files(folder, end.node)] if disk_answers and hasattr(self, "_live_line") else []
        if not end.names_command:
            finished = has_final_model(folder) and not end.failed
            sentences.append(next_step(self._again, finished=finished, failed=end.failed))
        if text := " ".join(sentences):
            self._log.notice(text[0].lower() + text[1:])

    def _wrote_model(self) -> bool:
        """Return whether this start of the node has ended with the run's model, at the target or before it."""
        if self._node.run_store.ended_early:
            return self._node.wrote_model
        return self._already_finished is None and self._node.run_store.is_finished

    async def _build(self) -> None:
        """Create the parts of the node, and listen for other nodes."""
        config = self._config
        checkpoints = config.checkpoint.checkpoints or config.folder / CHECKPOINTS
        await in_thread(partial(wait_for_lease, checkpoints))  # before serving, as peers ask for the newest checkpoint
        reached = await advertised_address(config.network)
        boots = BootFile(config.folder)
        # The node needs the bound address, and the server the node's handlers. No request is served before both exist.
        address = await self._transport.serve(
            {method: partial(self._answer, method) for method in Method},
            {method: partial(self._converse, method) for method in StreamMethod},
        )
        self._bound_address = address
        advertised = with_port_of(address, reached)
        self._node = DaemonNode(
            config, boots, advertised, self._transport, self._credentials, self._metrics, self._tasks
        )
        self._trainer_host = TrainerHost(self._node)
        self._node.checkpointing.open(asyncio.get_running_loop().time())  # now, as peers ask for the newest checkpoint
        await self._node.run_store.open()
        exposed = self._credentials.exposed(config.network.listen)
        self._metrics.set_insecure(insecure=exposed)
        if exposed:
            self._log.warning(
                f"INSECURE: everyone who can connect to {config.network.listen} can read and change the model; to "
                "protect the model, start all nodes with the same --key-file instead of --insecure",
                listen=config.network.listen,
            )
        for fact, fix in open_secrets(config.network):
            self._log.warning(f"{fact}: {fix}")
        if kernels.name == "numpy":
            self._log.warning(
                "averaging the model with other nodes takes twice as long as necessary, because there was no C "
                "compiler when adpsgd-node was installed; install a C compiler, then install adpsgd-node again"
            )
        self._hang_detector = HangDetector(self._node, self._metrics)
        self._report = StatusReporter(
            self._node,
            self._hang_detector,
            self._credentials,
            version=self._version,
            insecure=exposed,
            started=asyncio.get_running_loop().time(),
            script=script_name(self._script or ()),
        )
        self._exposition = Exposition(self._node, self._metrics, self._credentials, self._report)
        self._progress = ProgressLog(self._report.reading)
        self._live_line = LiveLine(self._node, self._report, self._writer)

    async def _answer(self, method: Method, request: bytes) -> bytes:
        """Answer a peer's call by its handler."""
        with self._message_checks.checked(method):
            return await self._node.session.unary[method](request)

    async def _converse(self, method: StreamMethod, stream: Stream) -> None:
        """Serve a peer's stream by its handler."""
        with self._message_checks.checked(method):
            await self._node.session.streams[method](stream)

    def _admin_host(self) -> AdminHost:
        """Return what this node does for each command at its admin socket."""
        return AdminHost(
            status=lambda: self._report.status(asyncio.get_running_loop().time()),
            drain=lambda timeout_s: self._stop.request(timeout_s, "adpsgd-node drain"),
            checkpoint=self._checkpoint,
            set_target=lambda change: set_target(self._node, change),
            export=self._export,
            set=lambda change: apply_live(self._output, self._node.upload_limit, change),
            invite=lambda: join_command(self._node, self._script),
        )

    async def _export(self, request: ExportRequest) -> Exported:
        """Write the average of the run's models, as a command asks."""
        session = self._node.session
        return await export(self._node, session.membership.swim, session.engine, request)

    def _render_metrics(self) -> bytes:
        """Return the content of `/metrics`."""
        session, now = self._node.session, asyncio.get_running_loop().time()
        return self._exposition.render(now, session.membership.swim, session.engine, session.gain_meter)

    async def _checkpoint(self, timeout_s: float) -> Path:
        """Write a checkpoint that a command asks for; return its folder."""
        return await self._node.checkpointing.save("request", timeout_s or CHECKPOINT_TIMEOUT_S)

    async def _serve_http(self) -> HttpServer:
        """Start the HTTP server, and log its address."""
        loop = asyncio.get_running_loop()
        host, port = split_address("http", self._config.network.http_address)
        sources = HttpSources(
            metrics=self._render_metrics,
            unready=lambda: self._report.unready(loop.time()),
            status=lambda: self._report.text(loop.time()),
            status_json=lambda: to_json(self._report.status(loop.time())),
            history=self._report.history,
            explanation=lambda: self._report.explanation(loop.time()),
        )
        server = HttpServer(host, port, sources, token=read_token(self._config.network.http_token_file))
        self._report.http_address = await server.start()
        advertised = self._node.session.membership.swim.self_member.address
        page = page_url(self._report.http_address, advertised)
        self._writer.tell(f"Node {self._config.name} of run {self._config.run}: {page}  (log: adpsgd-node logs)")
        self._log.info(
            f"node is up at {page}",
            node=self._node.session.identity,
            run=self._config.run,
            listen=self._bound_address,
            advertise=advertised,
            output=self._config.folder,
        )
        if limit := who_reaches(self._report.http_address):
            self._log.info(limit)
        return server

    def _start(self) -> None:
        """Join the run, and start the background tasks and the script."""
        node, network = self._node, self._config.network
        node.session.membership.start()
        self._tasks.start("join timeout", self._watch_join(network.join_timeout_s))
        self._tasks.start("invitation", invite(node, self._script, self._show_token()))
        self._tasks.start("port", node.watch_port(self._config))
        self._tasks.start("checkpoints", node.checkpointing.run())
        self._tasks.start("pulse", pulse(self._pulse))
        self._tasks.start("processors", node.limiter.watch())
        if self._config.tracker is not None:
            loop, report = asyncio.get_running_loop(), self._report
            self._curves = CurveFeed(self._config.tracker, node, lambda: report.reading(loop.time()).samples_per_s)
            self._tasks.start("curves", self._curves.run())
        folders = {Disk.OUTPUT: self._config.folder, Disk.CHECKPOINTS: node.checkpointing.folder}
        self._tasks.start("disks", watch_disks(folders, self._metrics.node_state))
        if self._starter is not None:
            self._tasks.start("trainer link", self._serve_trainer(self._starter))
        elif self._script is not None:
            self._supervise(self._script)

    def _show_token(self) -> Callable[[str], None] | None:
        """Return what shows the join token of `--invite`: a terminal alone gets it, as logs are kept and shared."""
        if not self._invites:
            return None
        if sys.stderr.isatty() and self._config.log_format is LogFormat.TEXT:
            return self._writer.error
        return lambda _: self._log.info(BY_COMMAND)

    def _pulse(self, lag_s: float) -> None:
        """Check whether the script still trains, and update status and progress. lag_s: how late the loop is."""
        session, now = self._node.session, asyncio.get_running_loop().time()
        self._metrics.loop_lagged(lag_s)
        session.membership.post(LoopLagged(lag_s))
        self._hang_detector.update(now, steps_wait=session.algorithm.steps_wait)
        self._report.update(now)
        self._progress.update(now)
        self._live_line.update(now, session.membership.swim)

    def _supervise(self, command: tuple[str, ...]) -> None:
        """Start the script under a supervisor. `command`: arguments for python."""
        script = Script.of(command).unchanged(self._config.run) if self._config.trainer.auto else Script.of(command)
        self._node.script, self._node.training.script_command = script_digest(command), command
        prefix_columns = 0 if self._writer.for_people else self._output.prefix_columns
        environment = child_environment(overrides=size_variables(prefix_columns))
        if self._config.trainer.auto:
            environment[AUTO_VARIABLE] = self._config.trainer.auto_options.encode()
        environment.pop(PREFIX_VARIABLE, None)
        typed = shlex.split(environment.pop(TYPED_VARIABLE, "")) or sys.argv[1:]
        self._supervisor = Supervisor(
            script,
            self._output,
            self._on_script,
            environment=with_hash_seed(environment, self._config.run),
            config=SupervisorConfig(
                terminal=True, max_restarts=self._config.max_restarts, auto=self._config.trainer.auto
            ),
            warnings=WarningLog(partial(command_with, typed=typed, config=self._config, by_token=bool(join_text()))),
        )
        self._tasks.start("supervise", self._run_script(self._supervisor))

    async def _run_script(self, supervisor: Supervisor) -> None:
        """Run the script to its final end, unless its run is finished already."""
        if await confirm_finished_with_peers(self._node):
            self._already_finished = self._node.run_store.finished_error(self._node.script)
            self._script_over = True
            self._node.watch.notify()
            return
        try:
            self._script_exit = await supervisor.run()
        except AdpsgdError as error:
            self._node.fail(error)
        if self._link_task is not None:  # the script's last message says how the run ended
            await asyncio.wait({self._link_task}, timeout=LINK_END_S)
        self._script_over = True
        self._node.watch.notify()

    def _on_script(self, event: SupervisorEvent) -> None:
        """Log and record a start or end of the script, and serve the control socket of a new one."""
        if isinstance(event, Exited) and self._node.script_end_error is not None and self._supervisor is not None:
            self._supervisor.disable_restarts()  # a restarted script would end in the same way
        if isinstance(event, Exited):  # also for a script that has never attached
            self._metrics.trainer_exited()
        self._report.evidence_collector.script_changed(event, asyncio.get_running_loop().time())
        match event:
            case Started(pid, link, attempt):
                self._log.info("script started", pid=pid, attempt=attempt)
                self._report.restarts = attempt - 1
                self._metrics.trainer_started(restarted=attempt > 1)
                self._link_task = self._tasks.start(f"trainer link {attempt}", self._serve_trainer(link))
            case Connected(link) if self._node.link is not None and self._node.link.pid:
                second = ConfigError(
                    "another process of this script has joined already: let only one of its processes train"
                )
                with link, contextlib.suppress(OSError):  # it has ended
                    link.send(pack(Failed(type(second).__name__, str(second))))
            case Connected(link):
                self._link_task = self._tasks.start("trainer link by path", self._serve_trainer(link))
            case Exited() if event.succeeded or self._must_end():
                self._log.info(f"script {event}", ran_s=event.ran_s)
            case Exited():
                pass  # the next event, a restart or giving up, is logged
            case GaveUp(last, restarts, why) if why:
                self._node.failed = not self._must_end()
                self._why = f"the script {last} and was not started again: {why}"
                self._log.error(f"script {last}; it is not started again: {why}", restarts=restarts)
            case GaveUp(last, restarts):
                self._node.failed = not self._must_end()
                no_more = (
                    f"--max-restarts {self._config.max_restarts} allows no more restarts"
                    if self._config.max_restarts == self._config.trainer.max_restarts
                    else "with --algorithm allreduce the other nodes cannot wait for it"
                )
                self._why = f"the script {last} and was not started again, because {no_more}"
                self._log.error(
                    f"script {last}; it is not started again, because {no_more}. {last.advice}, then start this node "
                    "again",
                    restarts=restarts,
                )

    async def _serve_trainer(self, link_socket: socket.socket) -> None:
        """Serve the control socket of one trainer until the trainer ends."""
        node = self._node
        host = self._trainer_host.link_host()
        host = replace(host, attach=partial(self._attach, host.attach), stepped=partial(self._stepped, host.stepped))
        link = TrainerLink(link_socket, host, self._on_attach)
        node.link = link
        try:
            await link.serve()
        finally:
            if self._starter is not None:
                self._script_over = True
            node.watch.notify()

    def _attach(
        self, attach: Callable[[Attach], tuple[ModelBuffer, Attached]], frame: Attach
    ) -> tuple[ModelBuffer, Attached]:
        """Attach a trainer by `attach`, the callback of `TrainerHost`, and note from which step it goes on."""
        model_buffer, attached = attach(frame)
        model_buffer.header.drain_timeout_s = self._config.drain_timeout_s
        self._hang_detector.begin(model_buffer.header.step)
        self._steps_before = model_buffer.header.step
        return model_buffer, attached

    def _stepped(self, stepped: Callable[[], None]) -> None:
        """Inform the supervisor that the script makes steps, then call `stepped`, the callback of `TrainerHost`."""
        model_buffer = self._node.training.model_buffer
        if self._supervisor is not None and model_buffer is not None and model_buffer.header.step > self._steps_before:
            self._supervisor.mark_stepped()
        stepped()

    def _on_attach(self) -> None:
        """Inform the supervisor that the script has called `adpsgd_node.join`."""
        if self._supervisor is not None:
            self._supervisor.mark_attached()

    def _must_end(self) -> bool:
        """Return whether this node has to end: its script has, it was told to leave, or it cannot go on."""
        return self._script_over or self._stop.asked or self._node.fatal_error is not None or self._defect is not None

    async def _conclude(self) -> int:
        """Complete the run after its end, or leave it. Returns the exit code. Raises what ended this node."""
        node, ended = self._node, self._script_exit
        if self._defect is not None:
            return DEFECT_EXIT_CODE
        if self._stop.asked:
            self._why = f"{TOLD_TO_LEAVE} ({self._stop.cause})"
            await node.checkpointing.final_model_writer.wait_until_written(lambda: True)
            return await self._leave()
        if node.script_end_error is not None:
            await node.checkpointing.final_model_writer.wait_until_written(lambda: self._stop.asked)
            raise node.script_end_error
        if node.fatal_error is not None:
            await node.checkpointing.final_model_writer.wait_until_written(lambda: True)
            raise node.fatal_error
        if self._already_finished is not None:
            return await self._keep_finished(self._already_finished)
        if ended is not None and not ended.attached:
            return self._end_unjoined(ended)
        if node.dropped_model_reason:
            raise poisoned_error(node.dropped_model_reason, node.training.diverged_gain)
        trained = node.training.has_model if ended is None else ended.succeeded
        if node.phase is Phase.FINISHED:
            await node.checkpointing.final_model_writer.wait_until_written(
                lambda: self._stop.asked or self._defect is not None
            )
            session, limit_s = node.session, self._config.target.finish_timeout_s
            await linger(
                node.watch, session.membership, session.finish, session.donor, limit_s, lambda: self._stop.asked
            )
            session.best_models.compare()
        elif trained and self._config.trainer.auto:
            self._log.warning(
                "the script ended before the nodes had agreed on their model, so this node has written only a "
                "checkpoint, and no final model. The run stays open: the same command continues it"
            )
        elif trained:
            self._log.warning(
                "the script ended without calling node.finish(), so this node has written only a checkpoint, and no "
                "final model; add node.finish() after the training loop of the script, then start this node again: "
                "training continues from the checkpoint"
            )
        if ended is not None and not ended.succeeded:
            await node.checkpointing.keep_stopped()
            return ended.exit_code
        if self._config.target.stay:
            await self._stay()
        if node.phase is not Phase.FINISHED and node.training.has_model:
            # the run goes on: leaving shares and saves the work done here
            self._stop.request(0.0, "the script has ended")
            return await self._leave()
        return 0

    def _end_unjoined(self, ended: Exited) -> int:
        """Return the exit code of a script that has never joined. Raises `TrainerError` if it has not failed itself."""
        if self._node.run.left_open and (ended.succeeded or is_refusal(ended.code, ended.error)):
            advice = (
                "the run is open, but the script may have found in its own checkpoint that it has nothing left to "
                "train: give the script as many epochs as the run. The model trained so far is in "
                f"{self._config.folder}"
            )
        elif not ended.succeeded:
            return ended.exit_code
        elif self._config.trainer.auto:
            advice = "check that the script trains with these arguments, and in its own process"
        else:
            advice = (
                "start the node with --auto, or add adpsgd_node.join(model, optimizer) before the training loop of the "
                "script"
            )
        raise TrainerError(f"script {ended}, so this node did not take part in the run; {advice}")

    async def _leave(self) -> int:
        """Leave the run. Returns the exit code."""
        if self._supervisor is not None:
            self._supervisor.disable_restarts()
        ending = ScriptEnding(self._node, self._supervisor, lambda: self._script_over)
        session = self._node.session
        context = DrainContext(
            engine=session.engine,
            peers=session.membership.peers,
            neighbors=frozenset(session.gossip.neighbors),
            encoding=session.gossip.final_encoding,
            leave_samples=session.samples.leave,
            may_interrupt_step=session.algorithm.averages and not session.algorithm.steps_wait,
        )
        self._drain = Drain(self._node, context, self._stop, ending.end_loop, ending.end_script)
        await self._drain.run()
        return self._stop.exit_code

    async def _keep_finished(self, verdict: RunFinishedError) -> int:
        """Leave a finished run unchanged. Returns 0; raises `verdict` if another script than this one finished it."""
        if verdict.exit_code:
            raise verdict
        self._log.notice(str(verdict))
        if self._config.target.stay:
            await load_finished_model(self._node, self._node.session.engine)
            await self._stay()
        return 0

    async def _stay(self) -> None:
        """Serve status, metrics and the model until told to stop. Raises the error that ends the node before."""
        node = self._node
        if node.run_store.ended_early:
            self._log.warning(
                "the scripts have ended before the run's target, so the run stays open: restart the nodes to continue "
                "it. This node still serves the model and its status page, until you stop this node (--stay)"
            )
        else:
            self._log.notice(
                "the run is finished; this node still serves the final model and its status page, until you stop this "
                "node (--stay)"
            )
        if self._curves is not None:
            self._curves.conclude()
        await node.watch.until(lambda: self._stop.asked or node.fatal_error is not None or self._defect is not None)
        if node.fatal_error is not None:
            raise node.fatal_error

    async def _tell_starter(self, error: AdpsgdError) -> None:
        """Send the error that ended this daemon to the script that started it, which raises it there."""
        if self._starter is None or self._starter.fileno() < 0:
            return
        if hasattr(self, "_node") and self._node.link is not None:
            await self._node.link.failed(error)
        else:
            with contextlib.suppress(OSError):  # the script has ended
                self._starter.sendall(pack(Failed(type(error).__name__, str(error))))

    async def _shut_down(self, http: HttpServer | None) -> None:
        """Stop the script, then exchanges, membership and servers, each before the parts that it needs."""
        drained = self._drain is not None
        if hasattr(self, "_progress"):
            self._progress.conclude(asyncio.get_running_loop().time())
        if hasattr(self, "_node"):
            self._node.training.leave(self._code)  # else the script would save a half-trained model as the final one
            self._node.training.command(Command.STOP)
        if self._supervisor is not None:
            await self._supervisor.stop(0.0 if drained else SCRIPT_GRACE_S)
        if self._curves is not None:
            self._curves.conclude()
        grace_s = min(SERVER_GRACE_S, max(LEAST_GRACE_S, self._stop.left_s())) if drained else SERVER_GRACE_S
        if hasattr(self, "_node"):
            self._node.session.gossip.close()
            if not await self._node.session.engine.drain(0.0 if drained else RECONCILE_TIMEOUT_S):
                self._log.warning(
                    "no action needed: this node ends while it averages its model with another node; the model of the "
                    "other node may change slightly, and can still be used",
                    interrupted_exchanges=self._node.session.engine.unreconciled,
                )
            limit_s = math.inf if self._code == 0 else DISK_GRACE_S  # a disk that hangs may have ended this node
            await self._node.leave(grace_s, self._stop.left_s() if drained else limit_s)
            self._node.session.membership.close()
        if self._curves is not None:
            left_s = max(LEAST_GRACE_S, self._stop.left_s()) if drained else CURVES_TIMEOUT_S
            await self._curves.wait_until_concluded(min(CURVES_TIMEOUT_S, left_s))
        left_s = max(LEAST_GRACE_S, self._stop.left_s()) if drained else DISK_GRACE_S
        await self._tasks.cancel(min(DISK_GRACE_S, left_s))
        if hasattr(self, "_node"):
            self._node.checkpointing.close()
        await self._transport.close(grace_s=grace_s)
        if http is not None:
            await http.close()
        await self.command_files.close()

    async def _watch_join(self, timeout_s: float) -> None:
        """End this node if it has not joined its run after `timeout_s` (0: no limit).

        Logs before that, and says in the error, what this node last knew of the run.
        """
        node = self._node
        early_s = min(LAST_SEEN_AFTER_S, timeout_s) if timeout_s else LAST_SEEN_AFTER_S
        if await node.watch.until(lambda: node.phase is not Phase.JOINING, early_s):
            return
        last_seen = node.run_store.last_seen(continue_command(self._config, node.run_store.key_file))
        if last_seen and early_s != timeout_s and not node.session.membership.waits_for_user:
            self._log.warning(f"no node of run {node.run_id} answers{last_seen}")
        joined = await node.watch.until(
            lambda: node.phase is not Phase.JOINING, timeout_s - early_s if timeout_s else None
        )
        if not joined and not node.session.membership.waits_for_user:
            seeds = node.session.membership.shut_out or ", ".join(self._config.network.seeds)
            node.fail(
                JoinError(
                    f"this node could not join the run within {timeout_s:g} s (--join-timeout), because no node at "
                    f"--seeds accepted this node ({seeds}). Check that a node of the run listens at one of these "
                    f"addresses, and that this machine can connect to that address; then start this node again"
                    f"{last_seen or f'. {MAY_HAVE_FINISHED}'}"
                )
            )

    def _notify(self) -> None:
        """Make all that wait for a change of this node check their conditions."""
        if hasattr(self, "_node"):
            self._node.watch.notify()

    def _offer_signal(self, number: signal.Signals) -> bool:
        """Pass SIGUSR1 or SIGUSR2 on to the script if the script handles it; return whether it does."""
        trainer_pid = self._node.link.pid if hasattr(self, "_node") and self._node.link is not None else 0
        if self._supervisor is not None:
            return self._supervisor.offer_signal(number, trainer_pid)
        # The script has started this daemon, so the signal was sent to all its processes, and it has got its own.
        return handles_signal(trainer_pid, number)

    def _kill(self, exit_code: int) -> None:
        """Kill the script, if this daemon has started it, and report the end: the process exits right after this."""
        if self._supervisor is not None:
            self._supervisor.kill()
        self._record_end(exit_code, f"{TOLD_TO_LEAVE} three times, and ended at once")
        self._log.warning(
            "this node ends at once; `adpsgd-node explain` shows its newest checkpoint. "
            + next_step(self._again, finished=False, failed=False)
        )
        self._writer.close(timeout_s=LEAST_GRACE_S)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an exception in a timer or reader as a bug; other reports of asyncio are only logged."""
        error = context.get("exception")
        if isinstance(error, BaseException) and "handle" in context:
            self._fault(str(context["handle"]), error)
        else:
            loop.default_exception_handler(context)

    def _fault(self, name: str, error: BaseException) -> None:
        """Log the failure of a background task, and end the node: it is a bug, after which the node may misbehave."""
        self._log.exception(
            "this node ends because of a bug in adpsgd-node. Start this node again to continue its training; the "
            "other nodes train on meanwhile",
            error,
            task=name,
        )
        if self._defect is None:
            self._defect = error
        self._notify()
