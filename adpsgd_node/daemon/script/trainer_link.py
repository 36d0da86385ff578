"""Exchange control messages with the trainer over a socketpair, and pass it the model buffer's file descriptor.

Workers that the trainer forks inherit its end of the socket, so end-of-file does not show that the trainer has ended.
The daemon therefore watches the process that attached.

torchrun and `accelerate launch` close inherited descriptors, so a script that they start cannot use the socketpair.
Such a script connects by a path instead, at which `TrainerSocket` listens.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shutil
import socket
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.config import runtime_dir
from adpsgd_node.errors import AdpsgdError, ConfigError, SchemaMismatchError, WireError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.system.process_handle import ProcessHandle
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.script_warning import PIPE
from adpsgd_node.wire.trainer import (
    LENGTH_BYTES,
    Attach,
    Attached,
    DataRead,
    EndRun,
    EpochsHad,
    Evaluated,
    Failed,
    FinalConsensus,
    Go,
    Ready,
    Saved,
    TrainerFrame,
    decode,
    frame_length,
    pack,
)

LAST_WORDS_S = 0.5
"""How long to keep reading after the trainer's end: a process that it forked may keep the stream open."""

TRAINER_SOCKET = "ADPSGD_TRAINER_SOCKET"
"""Environment variable with the path."""

_PREFIX = "adpsgd-socket-"
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_SOCKET = "daemon"
_WAITING = 8
"""Connections that the kernel keeps until the daemon accepts them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkHost:
    """The node's callbacks for each stage of a trainer. An `AdpsgdError` that one raises is sent to the trainer, as
    `Failed`.
    """

    attach: Callable[[Attach], tuple[ModelBuffer, Attached]]
    """Create the model buffer for the trainer's model, or reuse the model buffer of an earlier trainer."""
    prepare: Callable[[Ready], Awaitable[Go | None]]
    """Load the run's parameters into the model buffer's `live`; the trainer waits for this before its first step.

    Returns None when the node cannot continue: it has logged why, and ends.
    """
    stepped: Callable[[], None]
    """Called when the trainer has published one or more steps in the model buffer's header."""
    training_ended: Callable[[FinalConsensus], None]
    """Called when the trainer has made its last step."""
    saved: Callable[[Saved], None]
    """Called when the trainer has written the model file, was to write none, or could not."""
    trainer_ended: Callable[[TrainerLink], None]
    """Called when the trainer has ended."""
    release_if_detached: Callable[[TrainerLink], bool] = lambda _: False
    """Ends the work of the trainer on this link if it has detached, so that it may attach again; returns whether it
    had."""
    data_read: Callable[[DataRead], None] = lambda _: None
    """Called when the trainer has read a few samples of its training set."""
    end_run: Callable[[EndRun], None] = lambda _: None
    """Called when the script asks to end the run for all nodes, or withdraws that."""
    evaluated: Callable[[Evaluated], None] = lambda _: None
    """Called when an evaluation was the script's best so far; the trainer has saved that model."""
    epochs_had: Callable[[EpochsHad], None] = lambda _: None
    """Called when the script has had further epochs."""
    choose: Callable[[TrainerLink, Attach], Awaitable[LinkHost]] | None = None
    """Returns the callbacks of the training with which the script attaches; None: there is only this one."""


class TrainerLink:
    """The daemon's end of one trainer's control socket."""

    def __init__(self, link: socket.socket, host: LinkHost, attached: Callable[[], None] = lambda: None) -> None:
        self.pid = 0
        """Id of the process that attached; 0 before."""
        self.port = 0
        """Port on which the trainer listens for trainers of other nodes; 0: none."""
        self._link = link
        self._link.setblocking(False)
        self._host = host
        self._attached = attached
        self._log = EventLog("trainer")
        self._step_fd = -1
        """Eventfd that the trainer writes to after a step; -1: no trainer is attached."""
        self._wake_fd = -1
        """Eventfd that wakes a waiting trainer; -1: as above."""
        self._process: ProcessHandle | None = None
        """Shows when the trainer's process ends; None: no trainer is attached."""
        self._trainer_exited = asyncio.Event()
        self._closed = False

    async def serve(self) -> None:
        """Serve this trainer from its attach message until it ends."""
        reader = asyncio.create_task(self._converse(), name="trainer link")
        gone = asyncio.create_task(self._trainer_exited.wait(), name="trainer exit")
        try:
            await asyncio.wait({reader, gone}, return_when=asyncio.FIRST_COMPLETED)
            # The trainer's last messages, such as Saved, may still be unread when its end is noticed.
            await asyncio.wait({reader}, timeout=LAST_WORDS_S)
            if reader.done():
                reader.result()  # raises an unexpected error of the reader
        finally:
            for task in (reader, gone):
                task.cancel()
            await asyncio.gather(reader, gone, return_exceptions=True)
            self.close()

    def close(self) -> None:
        """Close all descriptors, and report the trainer as ended."""
        if self._closed:
            return
        self._closed = True
        self._close_trainer_fds()
        self._link.close()
        if self.pid:
            self._host.stepped()  # the steps that it published last still count
            self._host.trainer_ended(self)

    def _close_trainer_fds(self) -> None:
        """Close the descriptors that belong to the attached trainer."""
        loop = asyncio.get_running_loop()
        if self._process is not None:
            loop.remove_reader(self._process.fileno())
            self._process.close()
            self._process = None
        if self._step_fd >= 0:
            loop.remove_reader(self._step_fd)
            os.close(self._step_fd)
        if self._wake_fd >= 0:
            os.close(self._wake_fd)
        self._step_fd = self._wake_fd = -1

    @property
    def has_trainer(self) -> bool:
        """Whether a trainer has attached here, whose process still runs."""
        return bool(self.pid) and not (self._closed or self._trainer_exited.is_set())

    def wake(self) -> None:
        """Wake a trainer that waits for other nodes, so that it reads the model buffer's header again."""
        if self._wake_fd >= 0 and not self._closed:
            os.eventfd_write(self._wake_fd, 1)

    def signal(self, number: int) -> None:
        """Send the trainer a signal; do nothing if the trainer has ended."""
        if self._process is not None:
            self._process.send_signal(number)

    async def send(self, frame: TrainerFrame) -> None:
        """Send one frame; do nothing if the trainer has ended."""
        try:
            await asyncio.get_running_loop().sock_sendall(self._link, pack(frame))
        except OSError as error:
            self._log.debug("could not send a message to the training script", frame=type(frame).__name__, cause=error)

    async def failed(self, error: AdpsgdError) -> None:
        """Send the trainer an error, which ends its training: the trainer raises it in the script."""
        await self.send(Failed(type(error).__name__, str(error)))

    async def _converse(self) -> None:
        """Handle the trainer's messages until its last one, or its end; send it the error if handling one fails."""
        try:
            while (frame := await self._receive()) is not None:
                try:
                    await self._handle(frame)
                except SchemaMismatchError as error:  # the script may attach again, with other tensors
                    await self.failed(error)
                if isinstance(frame, Saved):
                    return  # the trainer's last message, though the script may run on
        except AdpsgdError as error:
            self._log.debug("sent an error to the training script, which raises it", cause=error)
            await self.failed(error)
        if self.pid:
            await self._trainer_exited.wait()

    async def _handle(self, frame: TrainerFrame) -> None:
        """Pass one message of the trainer to the node."""
        match frame:
            case Attach() if not self.pid:
                self._close_trainer_fds()  # those of an attempt that was rejected
                await self._attach(frame)
            case Attach() if self._host.release_if_detached(self):
                self._close_trainer_fds()
                self.pid = 0
                await self._attach(frame)
            case Ready():
                self.port = frame.port
                go = await self._host.prepare(frame)
                if go is not None:
                    await self.send(go)
            case FinalConsensus():
                self._host.training_ended(frame)
            case DataRead():
                self._host.data_read(frame)
            case EndRun():
                self._host.end_run(frame)
            case Evaluated():
                self._host.evaluated(frame)
            case EpochsHad():
                self._host.epochs_had(frame)
            case Saved():
                self._host.saved(frame)
            case _:
                raise WireError(
                    "adpsgd-node and the training script run different versions: start both from the same Python "
                    f"environment (unexpected {type(frame).__name__} message)"
                )

    async def _attach(self, attach: Attach) -> None:
        """Watch the trainer's process from now on, and send the trainer its model buffer."""
        loop = asyncio.get_running_loop()
        try:
            self._process = ProcessHandle(attach.pid)
        except OSError as error:
            raise WireError(
                f"the node cannot find the script's process {attach.pid}: {error.strerror}; run the node and the "
                "script in the same container"
            ) from error
        loop.add_reader(self._process.fileno(), self._on_exit, self._process)
        if self._host.choose is not None:
            self._host = await self._host.choose(self, attach)
        model_buffer, attached = self._host.attach(attach)
        self.pid = attach.pid
        self._step_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        loop.add_reader(self._step_fd, self._on_step)
        try:  # the buffer of a new socket has room for a frame of a few hundred bytes, so this does not block
            socket.send_fds(self._link, [pack(attached)], [model_buffer.fd, self._step_fd, self._wake_fd])
        except OSError as error:
            raise WireError(f"the training script ended while it was joining the run: {error.strerror}") from error
        self._attached()

    def _on_exit(self, process: ProcessHandle) -> None:
        """Handle the end of the trainer's process."""
        asyncio.get_running_loop().remove_reader(process.fileno())
        self._trainer_exited.set()

    def _on_step(self) -> None:
        """Handle that the trainer has made steps."""
        try:
            os.eventfd_read(self._step_fd)
        except BlockingIOError:  # the event was read already
            return
        self._host.stepped()

    async def _receive(self) -> TrainerFrame | None:
        """Return the trainer's next message; None at the end of the stream."""
        header = await self._read(LENGTH_BYTES)
        if header is None:
            return None
        body = await self._read(frame_length(header))
        return None if body is None else decode(body)

    async def _read(self, count: int) -> bytes | None:
        """Read exactly `count` bytes; None at the end of the stream."""
        loop, parts, missing = asyncio.get_running_loop(), [], count
        while missing:
            try:
                part = await loop.sock_recv(self._link, min(missing, 1 << 20))
            except OSError:  # the script has ended
                return None
            if not part:
                return None
            parts.append(part)
            missing -= len(part)
        return b"".join(parts)


class TrainerSocket:
    """Listens in a folder that only this user may enter, from the start of a script to its end."""

    def __init__(self, on_connect: Callable[[socket.socket], None]) -> None:
        """on_connect: gets each connection, non-blocking, and must close it.

        Raises `OSError` if no folder can hold the socket.
        """
        self._server, self.path, self._lock = _listen()
        self._on_connect = on_connect
        asyncio.get_running_loop().add_reader(self._server, self._accept)

    def close(self) -> None:
        """Stop listening, and remove the folder."""
        asyncio.get_running_loop().remove_reader(self._server)
        self._server.close()
        shutil.rmtree(self.path.parent, ignore_errors=True)
        os.close(self._lock)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the other side has given up
            link, _ = self._server.accept()
            link.setblocking(False)
            self._on_connect(link)


def _listen() -> tuple[socket.socket, Path, int]:
    """Return a listening socket in a new folder, its path, and the descriptor that locks the folder.

    Raises the `OSError` of the first place that was tried.

    The path of the first may be too long. A logout may delete the folder of `runtime_dir` while the script still
    loads its data, so that one comes last.
    """
    first: OSError | None = None
    for base in (tempfile.gettempdir, lambda: "/tmp", runtime_dir):  # noqa: S108 - for a new, private folder
        try:
            place, prefix = Path(base()), _PREFIX + _kernel()
            if prefix != _PREFIX:
                _remove_leftovers(place, prefix)
            return _listen_in(Path(tempfile.mkdtemp(prefix=prefix, dir=place)))
        except OSError as error:
            first = first or error
        except ConfigError:  # from `runtime_dir`
            pass
    assert first is not None, "only the last place raises a ConfigError"
    raise first


def _kernel() -> str:
    """Return the start of this boot's ID: a folder on a network disk is locked for one machine only."""
    try:
        return _BOOT_ID.read_text()[:8] + "-"
    except OSError:  # no /proc
        return ""


def _remove_leftovers(place: Path, prefix: str) -> None:
    """Remove the folders of daemons that were killed: their locks ended with them."""
    for path in place.glob(f"{prefix}*/{_SOCKET}"):
        with contextlib.suppress(OSError):  # it is in use, belongs to another user, or is gone
            folder = _lock(path.parent)
            try:
                os.unlink(_SOCKET, dir_fd=folder)  # another user could replace the folder by a link meanwhile
                with contextlib.suppress(FileNotFoundError):  # the daemon was killed before it made the pipe
                    os.unlink(PIPE, dir_fd=folder)
            finally:
                os.close(folder)
            path.parent.rmdir()


def _lock(folder: Path) -> int:
    """Lock a folder until the returned descriptor is closed. Raises `OSError` if another process has locked it."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _listen_in(folder: Path) -> tuple[socket.socket, Path, int]:
    """Return the same as `_listen`, for this folder. Raises `OSError`, and then removes the folder."""
    path = folder / _SOCKET
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        lock = _lock(folder)
        stack.callback(os.close, lock)
        server = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        server.setblocking(False)
        server.bind(str(path))
        server.listen(_WAITING)
        stack.pop_all()
    return server, path, lock
