"""Keep the files by which commands on this machine find a node: the lock of its name, its admin socket and its note.

They are in the runtime folder of the user's login session, which is deleted at logout. The node then recreates them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import Admin, AdminHost, hold_name
from adpsgd_node.daemon.control.node_files import note_log, socket_path
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.system.file_lock import Lock
from adpsgd_node.telemetry.log import EventLog

POLL_INTERVAL_S = 5.0
"""Interval at which to check whether the socket is still where commands expect it."""


class CommandFiles:
    """The files of one node for commands on its machine."""

    def __init__(
        self,
        run: str,
        name: str,
        host: AdminHost,
        find_folder: Callable[[], Path] = runtime_dir,
        *,
        log: Path | None = None,
    ) -> None:
        """find_folder: creates and returns the folder that commands search first, which may change at a logout.

        log: the file that `adpsgd-node logs` shows.
        """
        self._run = run
        self._name = name
        self._host = host
        self._find_folder = find_folder
        self._folder = Path()
        """The folder with this node's files at present."""
        self._lock: Lock | None = None
        self._log_file = log
        self._admin: Admin | None = None
        self._complaint = ""
        """Why the socket could not be recreated, when that was last logged; empty: it works."""
        self._log = EventLog("admin")

    def lock_name(self) -> None:
        """Lock the name. Raises `NameInUseError` if a node with this name and run is running on this machine."""
        self._folder = self._find_folder()
        self._lock = hold_name(self._folder, self._run, self._name)

    async def open(self) -> None:
        """Start answering commands; call `lock_name` first. Raises `BindError`."""
        admin = Admin(socket_path(self._folder, self._run, self._name), self._host)
        await admin.start()
        self._admin = admin
        node_files.begin(self._folder, self._run, self._name)
        if self._log_file is not None:
            note_log(self._folder, self._run, self._name, self._log_file)

    async def keep(self) -> None:
        """Recreate deleted files, in the present folder, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)  # checking is cheaper than watching the folder for its removal
            try:
                await self.recreate_socket()
            except (AdpsgdError, OSError) as error:
                if str(error) != self._complaint:
                    self._complaint = str(error)
                    self._log.warning(
                        "commands such as `adpsgd-node status` do not work for this node now, because this node "
                        "cannot create the socket to which they connect; training goes on, and this node tries again "
                        f"every {POLL_INTERVAL_S:g} s",
                        cause=error,
                    )

    async def recreate_socket(self) -> None:
        """Recreate the socket if commands would not find it. Raises `AdpsgdError` or `OSError`."""
        folder = self._find_folder()
        path = socket_path(folder, self._run, self._name)
        if path.exists() and path.with_suffix(".lock").exists() and folder == self._folder:
            return
        if self._admin is not None and self._admin.busy:
            return  # do not interrupt the command that is being answered; the next check is soon enough
        if self._lock is None or not _is_at(self._lock, path.with_suffix(".lock")):
            lock = hold_name(folder, self._run, self._name)
            if self._lock is not None:
                self._lock.close()
            self._lock = lock
        node_files.remove_note(self._folder, self._run, self._name)
        self._folder = folder
        if self._admin is not None:
            await self._admin.close()
        await self.open()
        self._complaint = ""
        self._log.info(
            "no action needed: commands such as `adpsgd-node status` work for this node again; the folder with this "
            "node's socket had been deleted, as happens at a logout",
            socket=path,
        )

    async def close(self) -> None:
        """Stop answering commands; may be repeated. The name stays locked."""
        if self._admin is not None:
            await self._admin.close()

    @property
    def holds_name(self) -> bool:
        """Whether this node has locked its name, and has not unlocked it."""
        return self._lock is not None

    def unlock_name(self) -> None:
        """Unlock the name, which tells commands that this node has ended; may be repeated."""
        if self._lock is not None:
            # The lock file stays: if it were removed, two later nodes could each lock a different file of that name.
            self._lock.close()
            self._lock = None


def _is_at(lock: Lock, path: Path) -> bool:
    """Return whether `path` is the file that the lock has locked."""
    try:
        return os.path.samestat(path.stat(), os.fstat(lock.fd))
    except FileNotFoundError:
        return False
