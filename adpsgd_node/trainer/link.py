"""The trainer's end of the socket to its daemon, which carries control messages (frames) and file descriptors.

Only the process that called `join` uses the socket. Its forked DataLoader workers inherit the descriptors, so the
socket may stay open after the daemon has ended. The link therefore also watches the daemon's process.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self, TypeVar

from adpsgd_node import errors
from adpsgd_node.errors import AdpsgdError, DaemonLostError, WireError
from adpsgd_node.system.process_handle import ProcessHandle
from adpsgd_node.wire.trainer import LENGTH_BYTES, Failed, TrainerFrame, decode, frame_length, pack

MAX_DESCRIPTORS = 3
"""Descriptors that come with `Attached`: the model buffer, the step event and the wake event."""

OTHER_VERSION = (
    "this script and its node do not understand each other, as happens when adpsgd-node is updated while the node "
    "runs: run the same command again"
)
"""The error message for data from the daemon that this version does not know. Details follow it in parentheses."""

MEANWHILE_MS = 200
"""Interval in milliseconds at which `receive` calls `meanwhile` while it waits."""

_WATCH_INTERVAL_S = 0.5
"""How often the daemon's process is checked. Each check interrupts the script, and the socket usually tells first."""

_RECEIVE_BYTES = 1 << 16

F = TypeVar("F", bound=TrainerFrame)
T = TypeVar("T")

_kept: socket.socket | None = None
"""The connection to this process's daemon, kept between `detach` and the next `join`."""


class DaemonLink:
    """One connection to the daemon. Owns the socket and closes it."""

    def __init__(self, daemon: socket.socket, diagnose: Callable[[], str] | None = None) -> None:
        """Take over the connected socket `daemon`.

        diagnose: returns details about a lost daemon for the error message, such as its exit code.
        """
        self._socket = daemon
        self._socket.setblocking(False)
        self._diagnose = diagnose
        self._received = bytearray()
        self._descriptors: list[int] = []
        self._daemon: ProcessHandle | None = None
        self._events = select.poll()
        """Polls the socket for data and, after `watch`, the daemon's process for its end."""
        self._events.register(daemon, select.POLLIN)

    @classmethod
    def from_descriptor(cls, fd: int) -> DaemonLink:
        """Use an inherited descriptor. Raises `DaemonLostError` if it is not a Unix socket."""
        try:
            # Move the socket to a new descriptor, so that a second join() in this process finds `fd` closed and raises.
            daemon = socket.socket(fileno=os.dup(fd))
            if daemon.family != socket.AF_UNIX:
                raise OSError(errno.ENOTSOCK, "not a unix socket")
            os.close(fd)
        except OSError as error:
            raise DaemonLostError(
                "join() found no connection to the `adpsgd-node up` that started this script: call join() once, in the "
                f"script's main process and not in a process that the script has started (file descriptor {fd} from "
                f"ADPSGD_TRAINER_FD: {error.strerror})"
            ) from error
        return cls(daemon)

    @classmethod
    def from_path(cls, path: Path) -> Self:
        """Connect to the socket at `path`. Raises `OSError`."""
        peer = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            peer.connect(str(path))
        except OSError:
            peer.close()
            raise
        return cls(peer)

    def keep(self) -> None:
        """Keep the connection open for the next `join` of this process, which gets it from `reuse`."""
        global _kept
        _kept = self._socket.dup()

    @classmethod
    def reuse(cls) -> DaemonLink | None:
        """Return the connection that an earlier node of this process has kept, or None."""
        global _kept
        kept, _kept = _kept, None
        return None if kept is None else cls(kept)

    def watch(self, daemon_pid: int) -> None:
        """Watch the daemon's process, so that the daemon counts as lost once that process ends."""
        try:
            self._daemon = ProcessHandle(daemon_pid, _WATCH_INTERVAL_S)
        except OSError:
            raise self._lost_error() from None
        self._events.register(self._daemon, select.POLLIN)

    def take_descriptors(self) -> list[int]:
        """Return the descriptors received so far; the caller closes them."""
        taken, self._descriptors = self._descriptors, []
        return taken

    def check(self) -> None:
        """Raise `DaemonLostError` if the daemon has ended, or the error that it has sent. Never waits."""
        if self._events.poll(0):
            self._raise_if_gone()
            frame = self._next_frame()
            if frame is not None:
                raise self._error_of(frame)

    def send(self, frame: TrainerFrame, descriptors: Sequence[int] = ()) -> None:
        """Send one frame, with copies of `descriptors`. If the socket is full, wait as long as the daemon runs."""
        rest = memoryview(pack(frame))
        if descriptors:  # they go with a short frame on a new socket, so this call finds room
            rest = rest[socket.send_fds(self._socket, [rest], descriptors) :]
        while rest:
            try:
                rest = rest[self._socket.send(rest, socket.MSG_NOSIGNAL) :]
            except BlockingIOError:
                self._wait(select.POLLOUT, None)
            except OSError:
                raise self._lost_error() from None

    def receive(self, kind: type[F], timeout_s: float | None, meanwhile: Callable[[], None] | None = None) -> F:
        """Wait for a frame of type `kind`, and return it.

        Raises the error that the daemon has sent instead, or `DaemonLostError` if the daemon ends or the time is over.

        timeout_s: longest wait; None to wait as long as the daemon runs.
        meanwhile: called every `MEANWHILE_MS`, but only if `timeout_s` is None.
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while (frame := self._next_frame()) is None:
            if meanwhile is not None and deadline is None and not self._events.poll(MEANWHILE_MS):
                meanwhile()
            else:
                self._wait(select.POLLIN, deadline)
        if not isinstance(frame, kind):
            raise self._error_of(frame)
        return frame

    def close(self) -> None:
        """Close all descriptors; may be called again."""
        self._socket.close()
        for fd in self.take_descriptors():
            os.close(fd)
        if self._daemon is not None:
            self._daemon.close()
            self._daemon = None

    def _wait(self, events: int, deadline: float | None) -> None:
        """Wait until the socket is ready for `events`.

        Raises `DaemonLostError` if the daemon ends or `deadline` passes. The wait reads nothing, so no data is lost if
        a signal handler raises meanwhile.
        """
        poll = select.poll()
        poll.register(self._socket, events)
        if self._daemon is not None:
            poll.register(self._daemon, select.POLLIN)
        remaining_ms = None if deadline is None else max(0.0, deadline - time.monotonic()) * 1000
        ready = {fd for fd, _ in poll.poll(remaining_ms)}
        if self._socket.fileno() in ready:
            return  # checked first: a daemon may send the reason before it ends
        if ready:
            raise self._lost_error()
        raise self._late_error()

    def _next_frame(self) -> TrainerFrame | None:
        """Return the next complete frame, or None if it has not arrived yet."""
        while (length := self._complete_length()) is None:
            try:
                part, descriptors, _, _ = socket.recv_fds(
                    self._socket, _RECEIVE_BYTES, MAX_DESCRIPTORS, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:  # nothing has arrived yet
                return None
            except OSError:
                raise self._lost_error() from None
            self._descriptors.extend(descriptors)
            if not part:
                raise self._lost_error()
            self._received += part
        frame = _read(decode, bytes(self._received[LENGTH_BYTES : LENGTH_BYTES + length]))
        del self._received[: LENGTH_BYTES + length]
        return frame

    def _complete_length(self) -> int | None:
        """Return the length of the first frame received, or None if a part of that frame has not arrived yet."""
        if len(self._received) < LENGTH_BYTES:
            return None
        length = _read(frame_length, bytes(self._received[:LENGTH_BYTES]))
        return length if len(self._received) >= LENGTH_BYTES + length else None

    def _raise_if_gone(self) -> None:
        """If the daemon's process has ended, raise the error that it sent last, or `DaemonLostError`."""
        if self._daemon is not None and self._daemon.has_ended():
            with contextlib.suppress(DaemonLostError):  # its last frame, if there is one, says why it ended
                frame = self._next_frame()
                if frame is not None:
                    raise self._error_of(frame)
            raise self._lost_error()

    def _error_of(self, frame: TrainerFrame) -> AdpsgdError:
        """Return the error that the daemon reports in `frame`, or a `WireError` for any other frame."""
        if not isinstance(frame, Failed):
            return WireError(f"{OTHER_VERSION} (unexpected {type(frame).__name__} message)")
        kind = getattr(errors, frame.code, None)
        if isinstance(kind, type) and issubclass(kind, AdpsgdError):
            return kind(frame.detail)
        return AdpsgdError(frame.detail)

    def _late_error(self) -> AdpsgdError:
        return DaemonLostError(
            f"the adpsgd-node daemon did not answer in time{self._diagnosis()}: run the same command again. "
            "`adpsgd-node logs` shows what the daemon did"
        )

    def _lost_error(self) -> AdpsgdError:
        return DaemonLostError(
            f"the adpsgd-node daemon is gone{self._diagnosis()}, so this script cannot train on. Run the same command "
            "again (`adpsgd-node up ...`, or this script): training then continues from the other nodes' model, or "
            "from the newest checkpoint. `adpsgd-node logs` shows why the daemon ended"
        )

    def _diagnosis(self) -> str:
        """Return details about a lost daemon in parentheses, for an error message; empty if there are none."""
        return f" ({text})" if self._diagnose and (text := self._diagnose()) else ""


def _read(decoder: Callable[[bytes], T], data: bytes) -> T:
    """Decode data from the daemon. If that fails, raise a `WireError` that tells the user what to do."""
    try:
        return decoder(data)
    except WireError as error:
        raise WireError(f"{OTHER_VERSION} ({error})") from None
