"""Serve commands at a node's admin socket, lock its name on this machine, and send commands to other daemons."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.errors import AdpsgdError, BindError, NameInUseError, RemoteError
from adpsgd_node.ids import numbered_name
from adpsgd_node.net.admin import AdminMethod, AdminServer, ask_admin, daemon_pid
from adpsgd_node.system.file_lock import Lock, lock_file
from adpsgd_node.wire.admin import (
    STATUS_REQUEST,
    Draining,
    Status,
    decode_checkpoint_request,
    decode_checkpointed,
    decode_drain_request,
    decode_draining,
    decode_invitation,
    decode_status,
    encode_checkpoint_request,
    encode_checkpointed,
    encode_drain_request,
    encode_draining,
    encode_invitation,
    encode_status,
)
from adpsgd_node.wire.commands import (
    Exported,
    ExportRequest,
    LiveSettings,
    TargetChange,
    TargetChanged,
    decode_export_request,
    decode_exported,
    decode_live_settings,
    decode_live_settings_response,
    decode_target_change,
    decode_target_changed,
    encode_export_request,
    encode_exported,
    encode_live_settings,
    encode_live_settings_response,
    encode_target_change,
    encode_target_changed,
)

__all__ = [
    "Admin",
    "AdminHost",
    "daemon_pid",
    "fetch_status",
    "hold_name",
    "request_checkpoint",
    "request_drain",
    "request_export",
    "request_invitation",
    "request_live_settings",
    "request_target",
]

CALL_MARGIN_S = 5.0
"""The caller of a checkpoint or an export waits this much longer than the daemon may take."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdminHost:
    """What the node does for each command. An `AdpsgdError` that a function raises is sent to the caller."""

    status: Callable[[], Status]
    drain: Callable[[float], float]
    """Start leaving within so many seconds (0: the configured time). Returns the seconds left, without waiting."""
    checkpoint: Callable[[float], Awaitable[Path]]
    """Write a checkpoint within so many seconds (0: the default). Returns its folder."""
    set_target: Callable[[TargetChange], TargetChanged]
    """Change how long the run trains."""
    export: Callable[[ExportRequest], Awaitable[Exported]]
    """Average the models of the run into a file."""
    set: Callable[[LiveSettings], None]
    """Change settings of the running node."""
    invite: Callable[[], str]
    """Return the command with which another machine joins."""


def hold_name(folder: Path, run: str, name: str) -> Lock:
    """Lock a node name within a run until the lock is closed. Raises `NameInUseError` or `BindError`."""
    path = socket_path(folder, run, name).with_suffix(".lock")
    try:
        lock = lock_file(path)
    except OSError as error:
        raise BindError(
            f"cannot lock {path}, the file that keeps two nodes on this machine from using the same name: "
            f"{error.strerror}; set the environment variable XDG_RUNTIME_DIR to a writable folder on a local disk, "
            "then start this node again"
        ) from None
    if lock is None:
        raise NameInUseError(
            f"a node named {name!r} of run {run!r} already runs on this machine (process {_holder(path)}). To start a "
            f"second node, give it its own name and port: --name {numbered_name(name)} --listen 127.0.0.1:0. "
            f'A script that starts its own node passes name="{numbered_name(name)}", listen="127.0.0.1:0"'
        )
    with contextlib.suppress(OSError):  # on a full disk, `_holder` does not know the process
        os.ftruncate(lock.fd, 0)
        os.pwrite(lock.fd, f"{os.getpid()}\n".encode(), 0)
    return lock


def _holder(path: Path) -> str:
    """Return the process id written in a lock file, or "unknown": on SMB, others cannot read a locked file."""
    try:
        with path.open("rb") as file:
            return file.read(32).decode("ascii", "replace").strip() or "unknown"
    except OSError:
        return "unknown"


class Admin:
    """The admin socket of one node."""

    def __init__(self, path: Path, host: AdminHost) -> None:
        self.path = path
        self._host = host
        self._server = AdminServer(
            path,
            {
                AdminMethod.STATUS: self._status,
                AdminMethod.DRAIN: self._drain,
                AdminMethod.CHECKPOINT: self._checkpoint,
                AdminMethod.SET_TARGET: self._set_target,
                AdminMethod.EXPORT: self._export,
                AdminMethod.SET: self._set,
                AdminMethod.INVITE: self._invite,
            },
        )

    @property
    def busy(self) -> bool:
        """Whether a caller waits for an answer."""
        return self._server.busy

    async def start(self) -> None:
        """Start answering. Raises `BindError`."""
        await self._server.start()

    async def close(self) -> None:
        """Stop answering; may be repeated."""
        await self._server.close()

    async def _status(self, request: bytes) -> bytes:
        """Answer with the node's status."""
        del request  # it has no fields
        return encode_status(self._host.status())

    async def _drain(self, request: bytes) -> bytes:
        """Make the node leave the run; answer at once with the seconds that it may take."""
        timeout_s = self._host.drain(decode_drain_request(request))
        return encode_draining(Draining(os.getpid(), timeout_s))

    async def _checkpoint(self, request: bytes) -> bytes:
        """Write a checkpoint; answer with its folder, or why there is none."""
        timeout_s = decode_checkpoint_request(request)
        try:
            path = await self._host.checkpoint(timeout_s)
        except AdpsgdError as error:
            return encode_checkpointed("", str(error))
        return encode_checkpointed(str(path))

    async def _set_target(self, request: bytes) -> bytes:
        """Change how long the run trains; answer with the old and the new target, or why it cannot be changed."""
        change = decode_target_change(request)
        try:
            return encode_target_changed(self._host.set_target(change))
        except AdpsgdError as error:
            return encode_target_changed(TargetChanged(problem=str(error)))

    async def _export(self, request: bytes) -> bytes:
        """Average the run's models into a file; answer with what is in it, or why there is none."""
        wanted = decode_export_request(request)
        try:
            return encode_exported(await self._host.export(wanted))
        except AdpsgdError as error:
            return encode_exported(Exported(problem=str(error)))

    async def _set(self, request: bytes) -> bytes:
        """Change settings of the running node; answer with an error, or with none."""
        change = decode_live_settings(request)
        try:
            self._host.set(change)
        except AdpsgdError as error:
            return encode_live_settings_response(str(error))
        return encode_live_settings_response("")

    async def _invite(self, request: bytes) -> bytes:
        """Answer with the command with which another machine joins."""
        del request  # it has no fields
        return encode_invitation(self._host.invite())


async def request_invitation(socket_path: Path, timeout_s: float) -> str:
    """Return the command with which another machine joins a daemon's run. Raises as `fetch_status`."""
    return str(decode_invitation(await ask_admin(socket_path, AdminMethod.INVITE, b"", timeout_s)))


async def fetch_status(socket_path: Path, timeout_s: float) -> Status:
    """Return the status of the daemon at a socket. Raises `TransportError` or `WireError`."""
    return decode_status(await ask_admin(socket_path, AdminMethod.STATUS, STATUS_REQUEST, timeout_s))


async def request_drain(socket_path: Path, drain_timeout_s: float, timeout_s: float) -> Draining:
    """Ask a daemon to leave within `drain_timeout_s` (0: its configured time). Raises as `fetch_status`."""
    request = encode_drain_request(drain_timeout_s)
    return decode_draining(await ask_admin(socket_path, AdminMethod.DRAIN, request, timeout_s))


async def request_checkpoint(socket_path: Path, checkpoint_timeout_s: float) -> Path:
    """Ask a daemon for a checkpoint; returns its folder. Raises `RemoteError` if it fails, or as `fetch_status`."""
    request = encode_checkpoint_request(checkpoint_timeout_s)
    answer = await ask_admin(socket_path, AdminMethod.CHECKPOINT, request, checkpoint_timeout_s + CALL_MARGIN_S)
    path, problem = decode_checkpointed(answer)
    if problem:
        raise RemoteError(problem)
    return Path(path)


async def request_target(socket_path: Path, change: TargetChange, timeout_s: float) -> TargetChanged:
    """Ask a daemon to change the run's target. Raises `RemoteError` if it fails, or as `fetch_status`."""
    answer = await ask_admin(socket_path, AdminMethod.SET_TARGET, encode_target_change(change), timeout_s)
    changed = decode_target_changed(answer)
    if changed.problem:
        raise RemoteError(changed.problem)
    return changed


async def request_export(socket_path: Path, request: ExportRequest) -> Exported:
    """Ask a daemon to average its run's models. Raises `RemoteError` if it fails, or as `fetch_status`."""
    timeout_s = request.timeout_s + CALL_MARGIN_S
    exported = decode_exported(
        await ask_admin(socket_path, AdminMethod.EXPORT, encode_export_request(request), timeout_s)
    )
    if exported.problem:
        raise RemoteError(exported.problem)
    return exported


async def request_live_settings(socket_path: Path, change: LiveSettings, timeout_s: float) -> None:
    """Ask a daemon to change its settings. Raises `RemoteError` if it refuses, or as `fetch_status`."""
    answer = await ask_admin(socket_path, AdminMethod.SET, encode_live_settings(change), timeout_s)
    if problem := decode_live_settings_response(answer):
        raise RemoteError(problem)
