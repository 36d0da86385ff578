"""Write the output of a node and its script to the node's stdout and stderr, and a copy to a file.

The file has a limited size (`RotatedFile`): a full one becomes `NAME.1`, the one before that `NAME.2`, and so on.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import deque
from dataclasses import replace
from logging.handlers import RotatingFileHandler
from pathlib import Path

from adpsgd_node.telemetry.log import is_for_people
from adpsgd_node.telemetry.output import Channel, LinePart, LineWriter

LOG_FILE = "node.log"
"""Name of the copy in the node's output folder."""

MAX_EARLY_LINES = 1000
"""Most lines that are kept until the file is opened; if there are more, the first ones are dropped."""

MAX_FILE_BYTES = 10 * 1024 * 1024
"""A file that would grow beyond this size is renamed first; a single write may be larger."""
KEPT_FILES = 3
"""Number of full files that are kept in addition to the current one."""


class NodeOutput:
    """The output of one node: its stdout and stderr, and the copy in a file."""

    def __init__(self, writer: LineWriter, *, terminal: bool = False, prefix: bytes = b"") -> None:
        """terminal: whether stderr leads to a terminal. prefix: begins the script's lines, except there."""
        self._writer = writer
        self._terminal = terminal
        self._prefix = prefix
        self._early: deque[bytes] = deque(maxlen=MAX_EARLY_LINES)
        self._copy: LineWriter | None = None
        self._opening = threading.Lock()

    @property
    def for_people(self) -> bool:
        """Whether the terminal shows the run, instead of the log."""
        return self._terminal and is_for_people()

    def live(self, line: str, *, over_prompt: bool = False) -> None:
        """Draw the live line on a terminal for people; see `LineWriter.live`."""
        if self._terminal and Channel.ERROR in self._writer.terminals:  # not through the pipe of `--detach`
            self._writer.live(line if self.for_people else "", over_prompt=over_prompt)

    def tell(self, line: str) -> None:
        """Write a line to a terminal for people, and nowhere else."""
        if self.for_people:
            self._writer.error(line)

    def write(self, channel: Channel, line: bytes) -> None:
        """Write one line, given without its newline. Never blocks."""
        self._writer.write(channel, self._shown(channel, line))
        self._keep(line)

    def write_part(self, channel: Channel, part: LinePart) -> None:
        """Write a part of a line, such as a prompt. Never blocks."""
        self._writer.write_part(channel, replace(part, prefix=self._shown(channel, part.prefix)))
        if self._copy is not None:
            self._copy.write_part(Channel.OUT, part)

    def redraw(self, channel: Channel, line: bytes, *, on_terminal: bool = True) -> None:
        """Write a progress bar's line in place of the previous one. Never blocks."""
        self._writer.redraw(channel, self._shown(channel, line), on_terminal=on_terminal)
        if self._copy is not None:
            self._copy.redraw(Channel.OUT, line)

    def error(self, line: str) -> None:
        """Write a line of the node's own log to stderr only; it may contain colors."""
        self._writer.error(line)

    def copy(self, line: str) -> None:
        """Write a line of the node's own log to the file only."""
        self._keep(line.encode("utf-8", "backslashreplace"))

    def open_copy(self, path: Path) -> None:
        """Start to copy all lines to a file, including the earlier ones."""
        file = RotatedFile(path)
        with self._opening:
            self._copy = LineWriter(file, file)  # type: ignore[arg-type]  # only `write` and `flush` are used
            for line in self._early:
                self._copy.write(Channel.OUT, line)
            self._early.clear()

    def close(self, timeout_s: float) -> bool:
        """Refuse further lines and write the queued ones. Returns False if a reader did not take them in time."""
        read = self._writer.close(timeout_s)
        return (self._copy is None or self._copy.close(timeout_s)) and read

    def _shown(self, channel: Channel, line: bytes) -> bytes:
        """Return a line of the script as a stream shows it."""
        return line.removeprefix(self._prefix) if channel in self._writer.terminals and self.for_people else line

    def _keep(self, line: bytes) -> None:
        """Write a line to the copy, or keep it until the copy's file is open."""
        with self._opening:
            if self._copy is None:
                self._early.append(line)
            else:
                self._copy.write(Channel.OUT, line)  # one channel for all, so that they stay in order


def rotated(path: Path) -> list[Path]:
    """Return the existing files of a log, the oldest first."""
    return [file for number in range(KEPT_FILES, -1, -1) if (file := _numbered(path, number)).is_file()]


class RotatedFile(RotatingFileHandler):
    """Appends bytes to a file. Lines that cannot be written, as on a full disk, are counted and left out."""

    terminator = ""

    def __init__(self, path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        # Latin-1 has a character for each byte, so a script's output passes unchanged.
        super().__init__(path, maxBytes=max_bytes + 1, backupCount=KEPT_FILES, encoding="latin-1", delay=True)
        self._lost = 0

    def write(self, text: bytes) -> None:
        """Append whole lines. Never raises: training must not end because a log cannot be written."""
        lost = b"(%d lines are missing here: writing to this file failed)\n" % self._lost if self._lost else b""
        try:
            # The file is opened again for the next lines, as a reset of the run or logrotate may move it.
            with contextlib.closing(self):
                self.emit(logging.makeLogRecord({"msg": (lost + text).decode("latin-1")}))
        except OSError:
            self._lost += text.count(b"\n")
        else:
            self._lost = 0

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: ARG002
        """Pass the error of `emit` on to `write`, instead of printing it."""
        raise


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}") if number else path
