"""Create one node, run it, and shut it down in order: the composition root of `adpsgd-node up`."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint.folders.address_file import write_address
from adpsgd_node.checkpoint.folders.run_folder import leased_folders
from adpsgd_node.checkpoint.store import claim_folder
from adpsgd_node.config import supports_control_sequences, wants_color
from adpsgd_node.daemon.config.credentials import credentials_of, open_secrets, read_token
from adpsgd_node.daemon.config.private_folder import hide_run_from_git
from adpsgd_node.daemon.config.settings import NodeConfig, split_address
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import AdminHost
from adpsgd_node.daemon.control.command_files import CommandFiles
from adpsgd_node.daemon.control.commands import apply_live, export, set_target
from adpsgd_node.daemon.control.http import HttpServer, page_url, who_reaches
from adpsgd_node.daemon.control.invitation import BY_COMMAND, invite, join_command
from adpsgd_node.daemon.control.node_files import TOLD_TO_LEAVE, ExitNote
from adpsgd_node.daemon.leaving.drain import Drain, own_limit_s
from adpsgd_node.daemon.leaving.next_step import next_step
from adpsgd_node.daemon.lifecycle.conclusion import Conclusion
from adpsgd_node.daemon.lifecycle.hosted_training import HostedTraining, Process
from adpsgd_node.daemon.lifecycle.join_timeout import watch_join
from adpsgd_node.daemon.lifecycle.last_message import log_next_step, read_files, warn_of_disk
from adpsgd_node.daemon.lifecycle.lost_folder import start_again
from adpsgd_node.daemon.lifecycle.monitoring import Monitoring, http_sources
from adpsgd_node.daemon.lifecycle.script_runner import ScriptRunner
from adpsgd_node.daemon.lifecycle.trainings import Trainings
from adpsgd_node.daemon.membership.identity import BootFile
from adpsgd_node.daemon.membership.own_address import advertised_address, with_port_of
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.run.command_file import store_command
from adpsgd_node.daemon.run.next_commands import NO_COMMAND, StartCommand
from adpsgd_node.daemon.runtime.disk import check_writable
from adpsgd_node.daemon.runtime.message_checks import MessageChecks
from adpsgd_node.daemon.runtime.process import collect_soon, keep_freed_memory
from adpsgd_node.daemon.runtime.stop import SSH_HINT, Stop, ends_with_ssh
from adpsgd_node.daemon.runtime.task import Tasks, in_thread, provide_threads, wait_for_threads
from adpsgd_node.daemon.script.identity import script_name
from adpsgd_node.daemon.script.script_output import NamedSink, line_prefix
from adpsgd_node.daemon.script.supervise import (
    Supervisor,
)
from adpsgd_node.daemon.script.typed_command import RELAYED_VARIABLE, TYPED_VARIABLE
from adpsgd_node.daemon.status.last_line import MAX_END_LENGTH, log_last_line
from adpsgd_node.errors import AdpsgdError, CheckpointError, JoinError, NameInUseError, PoisonedError, TrainerError
from adpsgd_node.ids import RELEASE, Address
from adpsgd_node.kernels import kernels
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.net.emulation import slowed
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.of_training import OfTraining
from adpsgd_node.net.transport import TRAINING, Method, Stream, StreamMethod
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog, LogFormat, set_up_logging
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.telemetry.node_output import LOG_FILE, NodeOutput
from adpsgd_node.telemetry.output import Channel, LineWriter, own_terminals
from adpsgd_node.tracking.tracker import check_installed
from adpsgd_node.wire.commands import Exported, ExportRequest
from adpsgd_node.wire.trainer import Failed, pack

SCRIPT_GRACE_S = 10.0
"""Time between SIGTERM and SIGKILL for the script at the end of the run."""
RECONCILE_TIMEOUT_S = 10.0
"""How long to wait for open exchanges at the end of the run."""
SAME_SIGNAL_S = 1.0
"""When a script has started this daemon and both get a signal, the script passes it on within this time."""
DISK_GRACE_S = 15.0
"""How long to wait for this node's own tasks at its end: one that writes to a disk that hangs never ends."""
CURVES_TIMEOUT_S = 20.0
"""How long a tracker may take to store the last points at the end of the run."""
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
    again: StartCommand = NO_COMMAND,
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
    terminal |= bool(os.environ.pop(RELAYED_VARIABLE, ""))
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
        again: StartCommand = NO_COMMAND,
    ) -> None:
        self._start_command = again
        self._again = again.shown
        """The command that starts this node again, as its messages show it."""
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
        self._metrics = Metrics(version=RELEASE, run=config.run, node=config.name, algorithm=choice(config.algorithm))
        self._message_checks = MessageChecks(self._metrics, lambda: self._bound_address)
        if config.tracker is not None:
            check_installed(config.tracker)
        self._node: DaemonNode
        """The node of the script's first training."""
        self._bound_address: Address
        self._trainings: Trainings
        self._runner: ScriptRunner
        self._conclusion: Conclusion
        self._is_built = False
        """Whether all these parts exist. An error at the start may leave only the node, or nothing."""
        self._code = DEFECT_EXIT_CODE
        """Exit code of this process."""
        same_signal_s = 0.0 if self._starter is None else SAME_SIGNAL_S
        self._stop = Stop(config.drain_timeout_s, notify=self._notify, kill=self._kill, same_signal_s=same_signal_s)
        self._defect: BaseException | None = None
        """The exception that a bug in this program has caused; None: none has."""
        self._why = ""
        """Why this node ended; empty if the end of its script is the reason."""
        self.command_files = CommandFiles(config.run, config.name, self._admin_host(), log=config.folder / LOG_FILE)

    async def main(self) -> int:
        """Start everything, wait for the end, stop everything. Returns the exit code."""
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._on_loop_error)
        self._stop.watch_signals(lambda number: self._is_built and self._runner.offer_signal(number))
        command_files = self.command_files
        http: HttpServer | None = None
        try:
            # first, as another node with this name would use the same folders and often the same ports
            command_files.lock_name()
            check_writable(self._config.folder)
            hide_run_from_git(self._config.folder, self._config.run)
            await self._build()
            self._writer.open_copy(self._config.folder / LOG_FILE)
            self._again = await in_thread(partial(store_command, self._config.folder, self._start_command))
            await command_files.open()
            self._tasks.start("admin socket", command_files.keep())
            http = await self._serve_http()
            if self._starter is None and TYPED_VARIABLE not in os.environ and ends_with_ssh():
                self._log.notice(SSH_HINT)
            self._start()
            await self._node.watch.until(self._must_end)
            if isinstance(self._node.fatal_error, NameInUseError):  # the node with its name may have its folder, too
                await in_thread(self._node.checkpointing.check_leases)
            if self._defect is None:
                if self._stop.asked:
                    self._why = f"{TOLD_TO_LEAVE} ({self._stop.cause})"
                self._code = await self._conclusion.run()
        except AdpsgdError as error:
            (self._log.error if error.exit_code else self._log.notice)(str(error))
            self._why = str(error)
            await self._tell_starter(error)
            if isinstance(error, TrainerError | PoisonedError):
                self._node.failed = self._present.failed = True
            self._code = error.exit_code
        finally:
            await self._shut_down(http)
        if self._is_built:
            self._monitoring.live_line.conclude(loop.time(), self._present.run_progress())
            self._why = self._why or self._runner.why_given_up or self._conclusion.why
        if self._defect is not None:
            self._code, self._why = DEFECT_EXIT_CODE, "a bug in adpsgd-node ended it; the traceback is in its log"
        self._record_end(self._code, self._why)
        answers = await self._log_end()
        if not answers or (self._defect is None and self._drain is not None and self._drain.cut_off):
            self._writer.close(timeout_s=LEAST_GRACE_S)
            os._exit(self._code)  # cancelled work may still have a thread, for which asyncio would wait
        return self._code

    @property
    def _present(self) -> DaemonNode:
        """The node of the training in which the script is."""
        return self._trainings.present.node if self._is_built else self._node

    @property
    def _monitoring(self) -> Monitoring:
        return self._trainings.present.monitoring

    @property
    def _drain(self) -> Drain | None:
        """How this node leaves the run; None if it has not begun to."""
        return self._conclusion.drain if self._is_built else None

    @property
    def _supervisor(self) -> Supervisor | None:
        """The supervisor of the script; None if this daemon has not started one."""
        return self._runner.supervisor if self._is_built else None

    async def _log_end(self) -> bool:
        """Log the node's last lines. Returns whether its disk answers."""
        answers, folder = await wait_for_threads(LEAST_GRACE_S), None
        with_model = self._code == 0 and self._is_built and self._conclusion.wrote_model()
        if answers and not with_model:
            answers, folder = await read_files(self._config)
        if not answers:
            warn_of_disk(self._log, self._config)
        if with_model:
            node = self._conclusion.training.node
            log_last_line(node, node.run_progress(), node.session.samples, self._again, self._config.folder)
        else:
            end = ExitNote(run=self._config.run, node=self._config.name, exit_code=self._code, why=self._why)
            # A node that could not start may have been refused because the files are those of another node.
            log_next_step(self._log, end, self._again, folder, with_files=answers and self._is_built)
        return answers

    def _record_end(self, exit_code: int, why: str) -> None:
        """Write how this node has ended. Commands read that once its name is unlocked."""
        config = self._config
        node_files.record_end(config.run, config.name, exit_code, why, holds_name=self.command_files.holds_name)

    async def _build(self) -> None:
        """Create the parts of the node, and listen for other nodes."""
        config = self._config
        folders = leased_folders(config.folder, config.checkpoint.checkpoints)
        # First, as this may wait for a lease to expire, which a node must not do while it serves its peers.
        reservations = [await in_thread(partial(claim_folder, folder, None)) for folder in folders]
        reached = await advertised_address(config.network)
        boots = BootFile(config.folder)
        # The node needs the bound address, and the server the node's handlers. No request is served before both exist.
        address = await self._transport.serve(
            {method: partial(self._answer, method) for method in Method},
            {method: partial(self._converse, method) for method in StreamMethod},
        )
        self._bound_address = address
        advertised = with_port_of(address, reached)
        transport = OfTraining(self._transport, "")
        self._node = DaemonNode(config, boots, advertised, transport, self._credentials, self._metrics, self._tasks)
        loop = asyncio.get_running_loop()
        # now, as peers ask for the newest checkpoint
        self._node.checkpointing.open(loop.time(), on_lost=lambda: loop.call_soon_threadsafe(self._leave_folder))
        for reservation in reservations:
            reservation.close()
        write_address(config.folder, advertised)
        await self._node.run_store.open()
        exposed = self._credentials.exposed(config.network.listen)
        self._metrics.set_insecure(insecure=exposed)
        self._warn_of_setup(exposed=exposed)
        process = Process(
            config=config,
            transport=self._transport,
            credentials=self._credentials,
            metrics=self._metrics,
            writer=self._writer,
            script_name=script_name(self._script or ()),
            is_exposed=exposed,
            fault=self._fault,
        )
        self._trainings = trainings = Trainings(HostedTraining(self._node, process), process)
        await trainings.check_target()
        self._runner = ScriptRunner(config, trainings, self._metrics, self._tasks, self._must_end)
        self._stop.own_limit_s = lambda: own_limit_s(self._present)
        self._conclusion = Conclusion(config, trainings, self._runner, self._stop, lambda: self._defect is not None)
        self._is_built = True

    def _warn_of_setup(self, *, exposed: bool) -> None:
        """Warn of a port that is `exposed` without a key, of secrets that others can read, and of slow kernels."""
        config = self._config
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

    async def _answer(self, method: Method, request: bytes) -> bytes:
        """Answer a peer's call by its handler."""
        with self._message_checks.checked(method):
            node = await self._called_node(opens=method is Method.JOIN)
            return await node.session.unary[method](request)

    async def _converse(self, method: StreamMethod, stream: Stream) -> None:
        """Serve a peer's stream by its handler."""
        with self._message_checks.checked(method):
            node = await self._called_node(opens=False)
            await node.session.streams[method](stream)

    async def _called_node(self, *, opens: bool) -> DaemonNode:
        """Return the node of the training that the present call names. Raises `JoinError` if there is none."""
        if not (label := TRAINING.get()):
            return self._node
        if not self._is_built:
            raise JoinError(f"{self._config.name} is starting")
        return await self._trainings.named(label, opens=opens)

    def _admin_host(self) -> AdminHost:
        """Return what this node does for each command at its admin socket."""
        return AdminHost(
            status=lambda: self._monitoring.report.status(asyncio.get_running_loop().time()),
            drain=lambda timeout_s: self._stop.request(timeout_s, "adpsgd-node drain"),
            checkpoint=self._checkpoint,
            set_target=lambda change: set_target(self._present, change),
            export=self._export,
            set=lambda change: apply_live(self._output, self._node.upload_limit, change),
            invite=lambda: join_command(self._node, self._script),
        )

    async def _export(self, request: ExportRequest) -> Exported:
        """Write the average of the run's models, as a command asks."""
        session = self._present.session
        return await export(self._present, session.membership.swim, session.engine, request)

    async def _checkpoint(self, timeout_s: float) -> Path:
        """Write a checkpoint that a command asks for; return its folder."""
        return await self._present.checkpointing.save("request", timeout_s or CHECKPOINT_TIMEOUT_S)

    async def _serve_http(self) -> HttpServer:
        """Start the HTTP server, and log its address."""
        host, port = split_address("http", self._config.network.http_address)
        sources = http_sources(lambda: self._monitoring)
        server = HttpServer(host, port, sources, token=read_token(self._config.network.http_token_file))
        self._monitoring.report.http_address = await server.start()
        advertised = self._node.session.membership.swim.self_member.address
        page = page_url(self._monitoring.report.http_address, advertised)
        self._writer.tell(f"Node {self._config.name} of run {self._config.run}: {page}  (log: adpsgd-node logs)")
        self._log.info(
            f"node is up at {page}",
            node=self._node.session.identity,
            run=self._config.run,
            listen=self._bound_address,
            advertise=advertised,
            output=self._config.folder,
        )
        if limit := who_reaches(self._monitoring.report.http_address):
            self._log.info(limit)
        return server

    def _start(self) -> None:
        """Join the run, and start the background tasks and the script."""
        node = self._node
        self._trainings.first.start()
        self._tasks.start("join timeout", watch_join(node, self._config))
        self._tasks.start("invitation", invite(node, self._script, self._show_token()))
        self._tasks.start("later trainings", self._trainings.watch())
        if self._starter is not None:
            self._runner.serve_starter(self._starter)
        elif self._script is not None:
            self._runner.supervise(self._script, self._output, for_people=self._writer.for_people)

    def _show_token(self) -> Callable[[str], None] | None:
        """Return what shows the join token of `--invite`: a terminal alone gets it, as logs are kept and shared."""
        if not self._invites:
            return None
        if sys.stderr.isatty() and self._config.log_format is LogFormat.TEXT:
            return self._writer.error
        return lambda _: self._log.info(BY_COMMAND)

    def _must_end(self) -> bool:
        """Return whether this node has to end: its script has, it was told to leave, or it cannot go on."""
        has_failed = self._trainings.fatal_error is not None or self._defect is not None
        return self._runner.is_over or self._stop.asked or has_failed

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
        curves = self._monitoring.curves if self._is_built else None
        if self._is_built:
            self._monitoring.progress.conclude(asyncio.get_running_loop().time())
        if self._is_built:
            self._trainings.is_closed = True
        for training in self._trainings.all_open if self._is_built else ():
            training.node.training.leave(self._code)  # else the script would save a half-trained model as the final one
            training.node.training.command(Command.STOP)
        if self._supervisor is not None:
            await self._supervisor.stop(0.0 if drained else SCRIPT_GRACE_S)
        if curves is not None:
            curves.conclude()
        grace_s = min(SERVER_GRACE_S, max(LEAST_GRACE_S, self._stop.left_s())) if drained else SERVER_GRACE_S
        trainings = self._trainings.all_open if self._is_built else []
        limit_s = math.inf if self._code == 0 else DISK_GRACE_S  # a disk that hangs may have ended this node
        limit_s, exchanges_s = (self._stop.left_s(), 0.0) if drained else (limit_s, RECONCILE_TIMEOUT_S)
        await asyncio.gather(
            *(one.leave(exchanges_s=exchanges_s, grace_s=grace_s, limit_s=limit_s) for one in trainings)
        )
        if curves is not None:
            left_s = max(LEAST_GRACE_S, self._stop.left_s()) if drained else CURVES_TIMEOUT_S
            await curves.wait_until_concluded(min(CURVES_TIMEOUT_S, left_s))
        left_s = max(LEAST_GRACE_S, self._stop.left_s()) if drained else DISK_GRACE_S
        later = (one.close(min(DISK_GRACE_S, left_s)) for one in trainings if one.node is not self._node)
        await asyncio.gather(self._tasks.cancel(min(DISK_GRACE_S, left_s)), *later)
        if hasattr(self, "_node"):
            self._node.checkpointing.close()
        await self._transport.close(grace_s=grace_s)
        if http is not None:
            await http.close()
        await self.command_files.close()

    def _notify(self) -> None:
        """Make all that wait for a change of this node check their conditions."""
        if hasattr(self, "_node"):
            self._node.watch.notify()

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

    def _leave_folder(self) -> None:
        """Stop at once, as another node has taken this one's folder, and start again in a new one if that is wanted."""
        config = self._config
        if self._supervisor is not None:
            self._supervisor.kill()
        self._node.checkpointing.close()
        why = f"another node has taken the folder {config.folder} while this node was suspended or could not reach it"
        code = config.unfinished_exit_code if self._stop.asked else CheckpointError.exit_code
        self._record_end(code, why)
        if self._starter is None and not self._stop.asked:
            start_again(config.folder)
        with contextlib.suppress(OSError):  # not by the log, whose file is in that folder
            print(f"adpsgd-node: {why}: start this node again", file=sys.stderr, flush=True)
        os._exit(code)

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
