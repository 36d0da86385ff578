"""Write lines to stdout and stderr without blocking the event loop, or the trainer, when nobody reads them.

A write to a terminal stopped with Ctrl-S, or to a pipe that nobody reads, never returns. So a thread writes, from a
bounded queue. When the queue is full, lines are dropped, and their number is written once there is room again.

A progress bar is one line that is drawn repeatedly. On a terminal it stays the last line, below all others. Anywhere
else each drawing would be a new line, so only one is written every `REDRAWN_EVERY_S`.

The node's live line is drawn in the same way, on stderr, and below the script's bar.

A prompt is written without a newline. If another line comes before its rest, that rest gets a new line.
"""

from __future__ import annotations

import enum
import locale
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import groupby
from typing import BinaryIO

from adpsgd_node.telemetry.log import OncePer

MAX_QUEUED_LINES = 10_000
MAX_QUEUED_BYTES = 4 * 1024 * 1024

REDRAWN_EVERY_S = 10.0
"""Shortest time between two lines of a progress bar on a stream that is not a terminal."""

_ERASE = b"\r\x1b[K"
_UP = b"\x1b[A"
_UNWRAPPED = b"\x1b[?7l%b\x1b[?7h"
"""Draws a line that is cut off at the terminal's edge, because a wrapped line could not be erased."""


class Channel(enum.Enum):
    OUT = "stdout"
    ERROR = "stderr"


@dataclass(frozen=True, slots=True)
class LinePart:
    """Text that is written before or after the rest of its line, or a whole line."""

    prefix: bytes
    """Written before the text if the text begins a line of the output."""
    text: bytes
    first: bool = True
    """Whether the text begins its line; otherwise it continues the last part on its stream."""
    last: bool = True
    """Whether a newline follows."""


def own_terminals(out: BinaryIO, error: BinaryIO) -> frozenset[Channel]:
    """Return those of the two streams that lead to a terminal on which this process is in the foreground.

    A background job, or one of several nodes on a terminal, would draw over the output of others.
    """
    return frozenset(channel for channel, stream in ((Channel.OUT, out), (Channel.ERROR, error)) if _is_own(stream))


def _is_own(stream: BinaryIO) -> bool:
    """Return whether a stream leads to a terminal on which this process is in the foreground."""
    try:
        return os.tcgetpgrp(stream.fileno()) == os.getpgrp()
    except (OSError, ValueError):  # no terminal, another session's, or no file at all
        return False


class LineWriter:
    """Queues lines for the two streams, which a thread writes; `close` waits for the queued ones."""

    def __init__(
        self,
        out: BinaryIO,
        error: BinaryIO,
        *,
        terminals: Collection[Channel] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`terminals`: streams on which progress bars are drawn; on others, a bar is written as occasional lines."""
        self._streams = {Channel.OUT: out, Channel.ERROR: error}
        self.terminals = terminals
        self._clock = clock
        self._bar_due = OncePer(REDRAWN_EVERY_S)
        self._changed = threading.Condition()
        self._queue: deque[tuple[Channel, LinePart]] = deque()
        self._queued_bytes = 0
        self._dropped = {Channel.OUT: 0, Channel.ERROR: 0}
        self._bar: tuple[Channel, bytes] = (Channel.OUT, b"")
        """The progress bar to draw as the terminal's last line; only the latest drawing is kept."""
        self._live = b""
        """The node's live line, to draw below the bar."""
        self._over_prompt = False
        """Whether to draw that line even if a prompt waits for its rest."""
        self._drawn = self._bar, self._live
        """The bar and the live line as the thread has last seen them."""
        self._unfinished: Channel | None = None
        """The stream whose last line has no newline yet; only the thread uses this."""
        self._closing = False
        # A daemon thread: a blocked reader must not keep the process from ending.
        self._thread = threading.Thread(target=self._write_all, name="line-writer", daemon=True)
        self._thread.start()

    def write(self, channel: Channel, line: bytes) -> None:
        """Queue one line, given without its newline. Never blocks."""
        self.write_part(channel, LinePart(b"", line))

    def write_part(self, channel: Channel, part: LinePart) -> None:
        """Queue a part of a line. Never blocks."""
        with self._changed:
            if not part.last:
                self._bar = (Channel.OUT, b"")  # it would push the prompt up; its next drawing brings it back
                self._live = b""
            full = len(self._queue) >= MAX_QUEUED_LINES or self._queued_bytes + len(part.text) > MAX_QUEUED_BYTES
            if full or self._closing:
                self._dropped[channel] += 1
                return
            self._report_dropped(channel)
            self._put(channel, part)
            self._changed.notify()

    def redraw(self, channel: Channel, line: bytes, *, on_terminal: bool = True) -> None:
        """Draw a progress bar's line in place of the previous one; an empty line removes the bar. Never blocks.

        `on_terminal`: False for a bar that is written as lines from time to time, even on a terminal.
        """
        if on_terminal and channel in self.terminals:
            with self._changed:
                self._bar = (channel, line)
                self._changed.notify()
        elif line and self._bar_due.due(channel, self._clock()):
            self.write(channel, line)

    def live(self, line: str, *, over_prompt: bool = False) -> None:
        """Draw the live line in place of the previous one; an empty line removes it. Never blocks.

        over_prompt: draw it also after text without a newline. Otherwise such text counts as a question that is open.
        """
        encoding = locale.getpreferredencoding(do_setlocale=False)
        with self._changed:
            # The blanks set off what the user types.
            self._live, self._over_prompt = f"{line}  ".encode(encoding, "replace") if line else b"", over_prompt
            self._changed.notify()

    def error(self, line: str) -> None:
        """Queue one line of text for stderr; pass this method to `set_up_logging`."""
        self.write(Channel.ERROR, line.encode("utf-8", "backslashreplace"))

    def close(self, timeout_s: float) -> bool:
        """Refuse further lines and write the queued ones. Returns False if the reader did not take them in time."""
        with self._changed:
            for channel in Channel:
                self._report_dropped(channel)
            self._closing = True
            self._bar, self._live = (Channel.OUT, b""), b""
            self._changed.notify()
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _report_dropped(self, channel: Channel) -> None:
        """If lines were dropped, queue one that says how many."""
        if self._dropped[channel]:
            note = b"(%d lines are missing here: this output was not read fast enough)" % self._dropped[channel]
            self._put(channel, LinePart(b"", note))
            self._dropped[channel] = 0

    def _put(self, channel: Channel, part: LinePart) -> None:
        self._queue.append((channel, part))
        self._queued_bytes += len(part.text)

    def _write_all(self) -> None:
        """Write the queued lines, with the bar and the live line below them, until `close`; runs in a thread."""
        broken: set[Channel] = set()

        def put(channel: Channel, text: bytes) -> None:
            if text and channel not in broken and not _written(self._streams[channel], text):
                broken.add(channel)

        rows: list[tuple[Channel, bytes]] = []  # what is on the terminal below the last line
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue or (self._bar, self._live) != self._drawn or self._closing)
                batch, closing, over_prompt = list(self._queue), self._closing, self._over_prompt
                bar, live = self._drawn = self._bar, self._live
                self._queue.clear()
                self._queued_bytes = 0
            texts = [(rows[0][0], _UP.join([_ERASE] * len(rows)))] if rows else []
            texts += [text for channel, part in batch for text in self._texts(channel, part)]
            may_draw = self._unfinished is None or over_prompt or bar[1]
            rows = [row for row in (bar, (Channel.ERROR, live)) if row[1] and may_draw]
            if rows or closing:
                texts += self._end_line()
            texts += [(channel, b"\n" * place + _UNWRAPPED % row) for place, (channel, row) in enumerate(rows)]
            for channel, run in groupby(texts, key=lambda text: text[0]):
                put(channel, b"".join(text for _, text in run))
            if closing and not batch:
                return

    def _texts(self, channel: Channel, part: LinePart) -> list[tuple[Channel, bytes]]:
        """Return what to write to which stream for a part of a line."""
        ending = b"\n" if part.last else b""
        if not part.first and self._unfinished is channel:
            texts = [(channel, part.text + ending)]
        elif part.first or part.text:
            texts = [*self._end_line(), (channel, part.prefix + part.text + ending)]
        else:  # only the newline was missing, and another line has brought it
            return []
        self._unfinished = None if part.last else channel
        return texts

    def _end_line(self) -> list[tuple[Channel, bytes]]:
        """Return the newline that an unfinished line needs before something else is written."""
        channel, self._unfinished = self._unfinished, None
        return [] if channel is None else [(channel, b"\n")]


def _written(stream: BinaryIO, text: bytes) -> bool:
    """Write and flush. Returns False once the reader is gone (`up | head`), which must not end the training."""
    try:
        stream.write(text)
        stream.flush()
    except (OSError, ValueError):
        return False
    return True
