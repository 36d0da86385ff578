"""Log the warnings of the script's processes, each only once, also over all ranks and restarts of the script."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path

from adpsgd_node.daemon.script.typed_command import combined
from adpsgd_node.errors import WireError
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.script_warning import MAX_LINE_BYTES, PIPE, Purpose, ScriptWarning, decode

MAX_WARNINGS = 100
"""Most warnings of its script that a node logs."""
MAX_LOGGED_LENGTH = 4 * MAX_LINE_BYTES
"""Most characters of a warning with its command. The log's usual limit would cut off the command."""

_READ_BYTES = 1 << 20
"""The most that a pipe can hold, so that one call reads all that is in it."""


class WarningLog:
    """Remembers which warnings the node has logged."""

    def __init__(
        self,
        command_with: Callable[[Sequence[str]], str] = lambda _: "",
        note: Callable[[ScriptWarning], None] = lambda _: None,
    ) -> None:
        """Begin without any warning.

        command_with: returns the command that starts this node with further options; empty if it is not known.
        note: receives each message, also those that are not logged.
        """
        self._note = note
        self._command_with = command_with
        self._topics: set[str] = set()
        self._options: list[str] = []
        """The options of all warnings so far, so that the last command in the log is the one to type."""
        self._log = EventLog("from-script", max_length=MAX_LOGGED_LENGTH)

    def show(self, warning: ScriptWarning) -> None:
        """Handle a message of the script as its purpose asks."""
        self._note(warning)
        if warning.purpose is Purpose.DECISION:
            self._log.debug(warning.message)
        elif warning.purpose is not Purpose.SUMMARY:
            self._log_once(warning)

    def _log_once(self, warning: ScriptWarning) -> None:
        """Log a warning, unless one with the same topic was logged."""
        if warning.topic in self._topics or len(self._topics) > MAX_WARNINGS:
            return
        self._topics.add(warning.topic)
        text = warning.message
        if warning.options:
            self._options = combined(self._options, warning.options)
            text += f". Start the nodes with {shlex.join(warning.options)}"
            if command := self._command_with(self._options):
                text += f", this one as: {command}"
        if len(self._topics) > MAX_WARNINGS:
            self._log.warning(f"the script has caused more than {MAX_WARNINGS} warnings; further ones are not shown")
        elif warning.calm:
            self._log.notice(text)
        else:
            self._log.warning(text)


class WarningPipe:
    """Reads the named pipe to which the processes of one start of the script write their warnings."""

    def __init__(self, folder: Path, show: Callable[[ScriptWarning], None]) -> None:
        """Create the pipe in the private folder of the daemon's socket, with which it is removed. Raises `OSError`."""
        os.mkfifo(folder / PIPE, 0o600)
        # Also open for writing, or else the pipe would be at its end whenever no process of the script has it open.
        self._pipe = os.open(folder / PIPE, os.O_RDWR | os.O_NONBLOCK)
        self._show = show
        asyncio.get_running_loop().add_reader(self._pipe, self._read)

    def _read(self) -> None:
        """Show the warnings that are in the pipe. Each is written at once, so the last line is complete."""
        with contextlib.suppress(BlockingIOError):  # the pipe is empty
            for line in os.read(self._pipe, _READ_BYTES).splitlines():
                with contextlib.suppress(WireError):  # the script runs another version of this package
                    self._show(decode(line))

    def close(self) -> None:
        """Show the script's last warnings, and stop reading."""
        asyncio.get_running_loop().remove_reader(self._pipe)
        self._read()
        os.close(self._pipe)
