"""Start the user's script, forward its output, restart it when it fails, and end its whole process tree.

Each start is an attempt: a new process in its own session, with one end of a new socketpair. Its parent is a shim that
ends all processes which the script started (`shim.py`). An attempt has ended when the shim's process has ended, not at
end-of-file: processes forked by the script inherit its pipes and socket.

    STARTING --spawned--> RUNNING --exit 0, or stop--> ended
        ^                    |
        '---- backoff <--- exit not 0, restarts left     (none left, or would fail again: GaveUp, ended)
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace

from adpsgd_node.core.backoff import backoff_s
from adpsgd_node.daemon.script import shim
from adpsgd_node.daemon.script.identity import names_launcher
from adpsgd_node.daemon.script.process_tree import descendants, signal_if_handled, training_processes
from adpsgd_node.daemon.script.restart import ErrorLine, ended_with, is_refusal, why_not_restart
from adpsgd_node.daemon.script.script import Script
from adpsgd_node.daemon.script.script_output import LineSink, ScriptOutput
from adpsgd_node.daemon.script.terminal import SharedTerminal
from adpsgd_node.daemon.script.trainer_link import TRAINER_SOCKET, TrainerSocket
from adpsgd_node.daemon.script.warning_log import WarningLog, WarningPipe
from adpsgd_node.errors import ConfigError, ModelError, TrainerError
from adpsgd_node.resume.epochs.record import ReplayError
from adpsgd_node.system.linux import memory_file
from adpsgd_node.system.process_handle import ProcessHandle
from adpsgd_node.telemetry.log import EventLog

TRAINER_FD = "ADPSGD_TRAINER_FD"
"""Environment variable with the file descriptor of the script's end of the socketpair."""

LIBRARY_PATHS = ("LD_LIBRARY_PATH",)
"""The only variables of the script's environment that the shim gets: without them some builds of Python do not start.
"""

MAX_NAMED = 5
"""Most files named in one log line."""

KILL_WAIT_S = 10.0
"""How long to wait after SIGKILL: a process stuck in the kernel (a dead disk, a GPU driver) does not die."""
NO_MEMORY = (
    "SIGKILL most likely means too little memory in the machine or container (see `dmesg`): use smaller batches, fewer "
    "DataLoader workers or more memory"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorConfig:
    """When and how often a failing script is restarted."""

    max_restarts: int = 3
    """Restarts in a row before giving up; 0: never restart."""
    auto: bool = False
    """Whether the script runs with `--auto`, so that messages must not speak of a call of `join`."""
    terminal: bool = False
    """Whether the script may read from this process's terminal; otherwise, or without one, its stdin is empty."""
    backoff_s: float = 1.0
    """Wait before the first restart; doubles with each further restart in a row."""
    backoff_limit_s: float = 30.0
    """Longest wait before a restart."""
    healthy_s: float = 300.0
    """A script's earlier restarts no longer count once it has run this long, and has advanced the run."""
    join_reminder_s: float = 60.0
    """Interval of the warnings about a script that has not called `adpsgd_node.join`."""
    drain_s: float = 2.0
    """How long to keep reading output after the script's end, while a process that it left behind holds the pipes."""

    def __post_init__(self) -> None:
        if self.max_restarts < 0:
            raise ValueError(f"max_restarts is {self.max_restarts}, but must be 0 (never restart) or more")

    def backoff_before(self, restart: int) -> float:
        """Return the seconds to wait before restart 1, 2, ... in a row."""
        return backoff_s(self.backoff_s, self.backoff_limit_s, restart - 1)


@dataclass(frozen=True, slots=True)
class Started:
    """An attempt has started the script's process."""

    pid: int
    link: socket.socket
    """The daemon's end of the socketpair, non-blocking; the receiver of this event must close it."""
    attempt: int
    """1 for the first start."""


@dataclass(frozen=True, slots=True)
class Connected:
    """A process of the script has connected by the path of the daemon's socket, as its launcher closed the other."""

    link: socket.socket
    """As in `Started`."""


@dataclass(frozen=True, slots=True)
class Exited:
    """How one attempt ended; exactly one of `code` and `signal_name` is set."""

    code: int | None
    signal_name: str | None
    attached: bool
    """Whether the script had called `adpsgd_node.join` (see `Supervisor.mark_attached`)."""
    ran_s: float
    stepped: bool = False
    """Whether the script had made a training step (see `Supervisor.mark_stepped`)."""
    error: str = ""
    """Last line of the script's traceback; empty when there was none."""
    rank_killed: bool = False
    """Whether its launcher has reported that a rank was ended by SIGKILL."""
    auto: bool = False
    """As in `SupervisorConfig`."""

    @property
    def succeeded(self) -> bool:
        """Whether the script ended with exit code 0."""
        return self.code == 0

    @property
    def exit_code(self) -> int:
        """The exit code as a shell reports it: the script's own, or 128 + the signal that ended it.

        If the trainer has refused the script or its model, it is the code of `ConfigError` or `ModelError`, after which
        systemd does not restart.
        """
        if self.attached and is_refusal(self.code, self.error):
            return ConfigError.exit_code
        if ended_with(ModelError, self.code, self.error):
            return ModelError.exit_code
        if self.code is not None:
            return self.code
        number = signal.Signals.__members__.get(self.signal_name or "")
        return 1 if number is None else 128 + number

    @property
    def killed(self) -> bool:
        """Whether SIGKILL has ended it, or one of its ranks."""
        return self.signal_name == "SIGKILL" or self.rank_killed

    @property
    def advice(self) -> str:
        """What to do if it has failed."""
        return NO_MEMORY if self.killed else "Fix the error that the script printed above"

    def __str__(self) -> str:
        how = f"exited with status {self.code}" if self.signal_name is None else f"was ended by {self.signal_name}"
        if self.attached:
            return how
        return f"{how} before it had begun to train" if self.auto else f"{how} without having called adpsgd_node.join()"


@dataclass(frozen=True, slots=True)
class GaveUp:
    """The script failed, and is not restarted any more."""

    last: Exited
    """How the last attempt ended."""
    restarts: int
    """Restarts in a row before."""
    why: str = ""
    """Why the script would fail again; empty: no restart was left."""


SupervisorEvent = Started | Connected | Exited | GaveUp


class Supervisor:
    """Owns the script's process. Call `run` once: it lasts from the first start to the final end."""

    def __init__(
        self,
        script: Script,
        sink: LineSink,
        on_event: Callable[[SupervisorEvent], None],
        *,
        environment: Mapping[str, str],
        config: SupervisorConfig,
        warnings: WarningLog | None = None,
    ) -> None:
        """`sink` gets the script's output; `on_event` is called in the event loop; `environment` is the script's."""
        self._warnings = warnings or WarningLog()
        self._script = script
        self._sink = sink
        self._on_event = on_event
        self._environment = environment
        self._config = config
        self._attempts = 0
        """Number of starts so far."""
        self._attached = self._stepped = False
        """Whether the running script has called `adpsgd_node.join`, and whether it has made a step."""
        self._child: _Child | None = None
        self._stopping = asyncio.Event()
        """Set when the script must not be started again."""
        self._log = EventLog("supervise")

    @property
    def pid(self) -> int | None:
        """The script's process id; None when it does not run."""
        return None if self._child is None else self._child.pid or None

    def mark_attached(self) -> None:
        """Record that the running script has called `adpsgd_node.join`."""
        self._attached = True
        if self._child is not None:
            self._child.order(shim.ATTACHED)

    def mark_stepped(self) -> None:
        """Record that the running script has made a training step."""
        self._stepped = True

    async def run(
        self, progress: Callable[[], int], wants_restart: Callable[[], Awaitable[bool]] | None = None
    ) -> Exited | None:
        """Start and restart the script until it succeeds, restarts run out, or `stop` is called.

        Returns how the last attempt ended; None when stopped before the first start. A script that would fail again
        with the same error is not restarted. Raises `TrainerError` when no process can be started. Cancelling kills the
        script.

        progress: returns the samples that the run has trained.
        wants_restart: returns whether the script has ended only to start again, which is no failure.
        """
        restarts, has_replayed = 0, False
        furthest = 0  # the run's progress at the earlier failures
        exited: Exited | None = None
        while not self._stopping.is_set():
            terminal = SharedTerminal.open(self._processes) if self._config.terminal else None
            try:
                exited = await self._attempt(terminal)
            finally:
                if terminal is not None:
                    terminal.close()
            if wants_restart is not None and await wants_restart():
                continue
            if exited.succeeded or self._stopping.is_set():
                break
            if not has_replayed and ended_with(ReplayError, exited.code, exited.error):  # no failure of the script
                has_replayed = True
                self._log.notice("the script is started again, to replay its trained epochs")
                continue
            if not exited.attached:
                self._name_hidden_modules()
            why = why_not_restart(exited.code, exited.error, attached=exited.attached, stepped=exited.stepped)
            if why and self._config.max_restarts:
                self._on_event(GaveUp(exited, restarts, why))
                break
            # Time alone proves nothing: a script may test for long after the run's end, and then always fail.
            if exited.stepped and progress() > furthest and exited.ran_s >= self._config.healthy_s:
                restarts = 0
            furthest = max(furthest, progress())
            if restarts >= self._config.max_restarts:
                self._on_event(GaveUp(exited, restarts))
                break
            restarts += 1
            delay_s = self._config.backoff_before(restarts)
            self._log.warning(
                f"script {exited}; it is started again in {delay_s:g} s" + f". {NO_MEMORY}" * exited.killed,
                script=self._script.name,
                restart=f"{restarts} of {self._config.max_restarts}",
                in_s=delay_s,
            )
            await _set_within(self._stopping, delay_s)
        return exited

    def disable_restarts(self) -> None:
        """Do not restart the running script when it ends."""
        self._stopping.set()

    async def stop(self, grace_s: float) -> None:
        """End the script and all processes that it started: SIGTERM, then SIGKILL after `grace_s`.

        Returns once they have ended, at the latest `KILL_WAIT_S` after SIGKILL. A second call with a shorter grace
        period shortens the first.
        """
        self._stopping.set()
        child = self._child
        if child is None:
            return
        child.order(shim.TERMINATE if grace_s > 0 else shim.KILL)
        if not await _set_within(child.ended, grace_s):
            child.order(shim.KILL)
            if not await _set_within(child.ended, KILL_WAIT_S):
                self._log.error(
                    "the script cannot be ended, not even with SIGKILL, because it waits for a disk or GPU that does "
                    "not answer: check the disks and the GPU of this machine",
                    pid=child.pid,
                    waited_s=KILL_WAIT_S,
                )

    def kill(self) -> None:
        """Kill the script and all processes that it started, without waiting; works even if this process then exits."""
        if self._child is not None:
            self._child.order(shim.KILL)

    def offer_signal(self, number: signal.Signals, trainer_pid: int = 0) -> bool:
        """Send a signal to the training processes that handle it; return whether there is one.

        The signal would kill all others. trainer_pid: the process that has called `adpsgd_node.join`; 0: none has.
        """
        if self.pid is None:
            return False
        processes = training_processes(self.pid, launched=names_launcher(self._script.argv[1:]))
        if trainer_pid in descendants(self.pid):  # the script may be a launcher of the user's own
            processes.add(trainer_pid)
        reached = [pid for pid in sorted(processes) if signal_if_handled(pid, number)]
        if reached:
            self._log.info(f"passed {number.name} on to the script, which handles it", processes=len(reached))
        return bool(reached)

    def _processes(self) -> list[int]:
        """Return the ids of the running script and of all processes that it has started."""
        return [] if self._child is None else list(descendants(self._child.process.pid))

    def _name_hidden_modules(self) -> None:
        """Warn about files that may have broken the script's imports, as the import error seldom names them."""
        if files := self._script.hidden_modules():
            self._log.warning(
                "the script imports these files instead of Python's own modules of the same name: if the error above "
                "comes from such an import, rename these files",
                files=", ".join(map(str, files[:MAX_NAMED])),
            )

    async def _attempt(self, terminal: SharedTerminal | None) -> Exited:
        """Start the script, and wait for its end; return how it ended."""
        loop = asyncio.get_running_loop()
        self._attached = self._stepped = False
        self._attempts += 1
        door = self._open_socket()
        doors = contextlib.ExitStack()
        if door is not None:
            doors.callback(door.close)
            with contextlib.suppress(OSError):  # without the pipe, the script prints its warnings itself
                doors.callback(WarningPipe(door.path.parent, self._warnings.show).close)
        try:
            path = "" if door is None else str(door.path)
            child, link = _spawn(self._script, {**self._environment, TRAINER_SOCKET: path}, terminal)
        except BaseException:
            doors.close()
            raise
        self._child = child
        began = loop.time()
        errors = ErrorLine(self._sink, launched=names_launcher(self._script.argv[1:]))
        output = ScriptOutput(child.process, errors, prompts=terminal is not None)
        reminder: asyncio.Task[None] | None = None
        try:
            await output.start()
            try:
                await child.begin(self._script.argv[0])
            except BaseException:
                link.close()
                raise
            self._on_event(Started(child.pid, link, self._attempts))
            reminder = asyncio.create_task(self._remind_to_join(), name="remind to join")
            await child.ended.wait()
            await output.drain(self._config.drain_s)
        finally:
            if reminder is not None:
                reminder.cancel()
            doors.close()
            child.release()
            output.close()
            self._child = None
        ended = _exit_event(child.code, self._attached, loop.time() - began)
        exited = replace(
            ended, stepped=self._stepped, error=errors.text, rank_killed=errors.rank_killed, auto=self._config.auto
        )
        self._on_event(exited)
        return exited

    def _open_socket(self) -> TrainerSocket | None:
        """Return the socket for scripts with several ranks; None if it cannot be created, as others need none."""
        try:
            return TrainerSocket(lambda link: self._on_event(Connected(link)))
        except OSError as error:
            self._log.warning(
                "a script with several ranks could not join this node, because the node cannot create a socket for "
                "them; a script of one process is not affected. For several ranks, free space in the folder for "
                "temporary files, or set TMPDIR to a folder that you can write to, then start this node again",
                cause=error,
            )
            return None

    async def _remind_to_join(self) -> None:
        """Warn regularly until the script has called `adpsgd_node.join`."""
        waited_s = 0.0
        while True:
            await asyncio.sleep(self._config.join_reminder_s)  # loading data before join() may take that long
            waited_s += self._config.join_reminder_s
            if self._attached:
                return
            if self._config.auto:
                self._log.info(
                    "the script has not begun to train yet; this node takes part in the run once it does",
                    script=self._script.name,
                    waited_s=waited_s,
                )
                continue
            self._log.warning(
                "the script has not called adpsgd_node.join(model, optimizer) yet, and this node takes part in the "
                "run only after this call: if the script lacks the call, start the node with --auto, or add the call "
                "before the training loop",
                script=self._script.name,
                waited_s=waited_s,
            )


class _Child:
    """A running script and the shim process that controls it."""

    def __init__(self, process: subprocess.Popen[bytes], control: socket.socket) -> None:
        self.process = process
        """The shim; it ends after the script and all processes that the script started."""
        self.pid = 0
        """The script's process id; 0 until it has started."""
        self.code: int | None = None
        """How the script ended: its exit code, or minus the number of a signal."""
        self.ended = asyncio.Event()
        """Set when the shim has ended."""
        self._begun = asyncio.Event()
        """Set when the shim has started the script, or cannot."""
        self._problem = ""
        """Why the shim could not start the script; empty: it could, or gave no reason."""
        self._control = control
        """Socket to the shim."""
        self._shim = ProcessHandle(process.pid)
        loop = asyncio.get_running_loop()
        loop.add_reader(control, self._read_messages)
        loop.add_reader(self._shim.fileno(), self._on_end)

    async def begin(self, program: str) -> None:
        """Wait until the shim has started the script. Raises `TrainerError` when it cannot."""
        await self._begun.wait()
        if not self.pid:
            if not self._problem:
                raise TrainerError(
                    "cannot start the script, because a helper process of adpsgd-node ended with status "
                    f"{self.process.returncode}; start this node again"
                )
            raise TrainerError(
                f"cannot start {program}: {self._problem}; check that this file exists and is executable"
            )

    def order(self, word: bytes) -> None:
        """Send the shim a command; do nothing if the shim has ended."""
        with contextlib.suppress(OSError):  # the shim has ended
            self._control.send(word)

    def release(self) -> None:
        """Close the descriptors; if the script still runs, as the attempt was cancelled, kill it first."""
        if not self.ended.is_set():
            self.order(shim.KILL)
            self._on_end()
        self._shim.close()
        self._control.close()

    def _read_messages(self) -> None:
        """Read the messages of the shim."""
        with contextlib.suppress(OSError):  # no message is left
            while word := self._control.recv(shim.WORD_BYTES):
                kind, _, value = word.partition(b" ")
                if kind == shim.STARTED:
                    self.pid = int(value)
                elif kind == shim.REFUSED:
                    self._problem = os.strerror(int(value))
                elif kind == shim.ENDED:
                    self.code = int(value)
                self._begun.set()
            asyncio.get_running_loop().remove_reader(self._control)

    def _on_end(self) -> None:
        """Read the shim's last messages after its end, and release those that wait for it."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._shim.fileno())
        with contextlib.suppress(subprocess.TimeoutExpired):  # stuck in the kernel: nothing more can be done
            self.process.wait(KILL_WAIT_S)  # returns at once, unless the attempt was cancelled
        self._read_messages()
        loop.remove_reader(self._control)
        if self.code is None:  # the shim was killed, and the script with it
            self.code = self.process.returncode
        self._begun.set()
        self.ended.set()


def _spawn(
    script: Script, environment: Mapping[str, str], terminal: SharedTerminal | None
) -> tuple[_Child, socket.socket]:
    """Start one attempt; return its process and the daemon's end of the socketpair."""
    ours, theirs = socket.socketpair()
    control, shims = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    control.setblocking(False)
    with theirs, shims, os.fdopen(memory_file("adpsgd-command"), "wb") as command:
        own = {"PYTHONUNBUFFERED": "1", TRAINER_FD: str(theirs.fileno())}
        command.write(shim.encode_command(script.argv, {**environment, **own}))
        command.seek(0)
        passed = [shims.fileno(), theirs.fileno(), *([] if terminal is None else [terminal.fd])]
        try:
            # No preexec_fn: the daemon has gRPC's threads, and Python between fork and exec may deadlock.
            process = subprocess.Popen(  # noqa: S603 - running the user's own script is what `up` is for
                [sys.executable, "-I", "-S", shim.__file__, *map(str, passed)],
                stdin=command,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env={name: environment[name] for name in LIBRARY_PATHS if name in environment},
                pass_fds=passed,
                start_new_session=True,
            )
        except OSError as error:
            ours.close()
            control.close()
            raise TrainerError(
                f"cannot start {sys.executable}: {error.strerror}; check that this file exists and is executable"
            ) from error
    return _Child(process, control), ours


def _exit_event(returncode: int | None, attached: bool, ran_s: float) -> Exited:
    """Return the event for a script that has ended. returncode: negative if a signal ended it."""
    assert returncode is not None, "an attempt ends only after its process was reaped"
    if returncode >= 0:
        return Exited(returncode, None, attached, ran_s)
    try:
        name = signal.Signals(-returncode).name
    except ValueError:
        name = f"signal {-returncode}"  # a real-time signal
    return Exited(None, name, attached, ran_s)


async def _set_within(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait for `event` at most `timeout_s`; return whether it is set."""
    try:
        await asyncio.wait_for(event.wait(), timeout_s)
    except TimeoutError:
        return event.is_set()
    return True
