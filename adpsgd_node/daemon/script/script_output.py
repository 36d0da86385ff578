"""Forward a script's output line by line, without flooding or blocking the daemon.

`ScriptOutput` reads the script's pipes, and passes the lines to a sink. `Screen` splits the output into these lines,
and turns the repeated drawings of a progress bar into one line that changes.

Progress bars are made for a terminal. tqdm redraws one by `\r` and the bar; a second bar below the first is `\n\r`,
the bar, and `ESC [ A`, which moves the cursor back up. rich does the same over several rows. So a `\n` after a redrawn
row either ends that row or only moves below it. It has ended the row if the cursor does not come back within `LEFT_S`.

A prompt, such as that of `input()` or `pdb`, is a row that gets no newline until the user has answered. For a script
that can read from a terminal, text that has waited `PROMPT_S` for its newline is therefore returned without it.

`Screen` does no I/O and has no clock: its caller passes the time.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import IO, Protocol

from adpsgd_node.telemetry.log import LogFormat, output_line
from adpsgd_node.telemetry.output import Channel, LinePart

READ_BYTES = 65_536
"""Most bytes read from a pipe at a time, and most that asyncio buffers before it stops reading."""

MAX_LINE_BYTES = 256 * 1024
"""Longer lines are split into pieces of at most this size, never within a UTF-8 character."""

LEFT_S = 0.5
"""A redrawn row becomes a line once the cursor has been away this long; rich redraws four times a second."""
PROMPT_S = 0.1
"""How long text waits for its newline before it counts as a prompt: `print` writes text and newline separately."""
MAX_ROWS = 64
"""Most rows that can still be redrawn; beyond it the oldest become lines."""

_ERASE_ROW = b"\x1b[2K"
_CONTROL = re.compile(rb"\r\n|\r|\n|\x1b\[2K|\x1b\[(\d{0,3})A")
_UNFINISHED = re.compile(rb"(\r|\x1b(\[\d{0,3})?)\Z")
"""A control sequence that may be incomplete at the end of the data; it is kept until more data comes."""
_LETTER_BYTES = 4


class LineSink(Protocol):
    """Receives the output of a script."""

    def write(self, channel: Channel, line: bytes) -> None:
        """Write one line, given without its newline. Never blocks."""

    def redraw(self, channel: Channel, line: bytes) -> None:
        """Replace the last redrawn line, such as a progress bar, by this one; empty: remove it. Never blocks."""

    def prompt(self, channel: Channel, text: bytes) -> None:
        """Write text without a newline; the next `prompt` or `write` on this channel continues it. Never blocks."""


class DrawingSink(Protocol):
    """The output of a node, which may lead to a terminal; see `LineWriter`."""

    def write(self, channel: Channel, line: bytes) -> None:
        """Write one line, given without its newline."""

    def write_part(self, channel: Channel, part: LinePart) -> None:
        """Write a part of a line."""

    def redraw(self, channel: Channel, line: bytes, *, on_terminal: bool = True) -> None:
        """Replace the last redrawn line. `on_terminal`: whether a terminal shows it in place."""


def line_prefix(node: str) -> bytes:
    """Return what marks a line of a node's script."""
    return f"[{node}] ".encode()


class NamedSink:
    """Marks each line with the node's name, `[node-1] ...`, or turns it into a line of the node's JSON log."""

    def __init__(self, node: str, sink: DrawingSink, form: LogFormat = LogFormat.TEXT) -> None:
        self.form = form
        """Format of the node's log, which may change while the node runs."""
        self._node = node
        self._prefix = line_prefix(node)
        self._sink = sink
        self._unfinished: set[Channel] = set()
        """The channels whose last text was a prompt."""

    @property
    def prefix_columns(self) -> int:
        """The width of the name before each line."""
        return len(self._prefix)

    def write(self, channel: Channel, line: bytes) -> None:
        if channel in self._unfinished:
            self._unfinished.remove(channel)
            self._write_part(channel, LinePart(self._prefix, line, first=False, last=True))
        else:
            self._sink.write(channel, self._named(channel, line))

    def prompt(self, channel: Channel, text: bytes) -> None:
        self._write_part(channel, LinePart(self._prefix, text, first=channel not in self._unfinished, last=False))
        self._unfinished.add(channel)

    def _write_part(self, channel: Channel, part: LinePart) -> None:
        """Write a part of a line; a JSON log has only whole lines, so there each part becomes one."""
        if self.form is LogFormat.TEXT:
            self._sink.write_part(channel, part)
        elif part.text:
            self._sink.write(channel, self._named(channel, part.text))

    def redraw(self, channel: Channel, line: bytes) -> None:
        named = self._named(channel, line) if line else b""
        self._sink.redraw(channel, named, on_terminal=self.form is LogFormat.TEXT or not line)

    def _named(self, channel: Channel, line: bytes) -> bytes:
        """Return the line with the node's name, in the log's format."""
        if self.form is LogFormat.JSON:
            text = line.decode("utf-8", "backslashreplace")
            return output_line(self._node, channel.value, text).encode()
        return self._prefix + line


class ScriptOutput:
    """Reads the stdout and stderr pipes of one process, and passes their lines to a sink."""

    def __init__(self, process: subprocess.Popen[bytes], sink: LineSink, *, prompts: bool = False) -> None:
        """prompts: whether the process can read from a terminal, so that text without a newline must be shown."""
        assert process.stdout is not None, "the script is started with a pipe as its stdout"
        assert process.stderr is not None, "the script is started with a pipe as its stderr"
        self._pipes: dict[Channel, IO[bytes]] = {Channel.OUT: process.stdout, Channel.ERROR: process.stderr}
        self._sink = sink
        self._prompts = prompts
        self._transports: list[asyncio.ReadTransport] = []
        self._pumps: list[asyncio.Task[None]] = []
        """One task for each pipe, which reads it to its end."""

    async def start(self) -> None:
        """Start reading both pipes."""
        loop = asyncio.get_running_loop()
        for channel, pipe in self._pipes.items():
            reader = asyncio.StreamReader(limit=READ_BYTES)
            transport, _ = await loop.connect_read_pipe(partial(asyncio.StreamReaderProtocol, reader), pipe)
            self._transports.append(transport)
            self._pumps.append(asyncio.create_task(self._pump(channel, reader), name=f"script {channel.value}"))

    async def drain(self, timeout_s: float) -> None:
        """Wait at most `timeout_s` for the end of both pipes: a process that the script left may hold them open."""
        ended, waiting = await asyncio.wait(self._pumps, timeout=timeout_s)
        for pump in waiting:
            pump.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        for pump in ended:
            pump.result()  # raises an error of the sink, which is a defect of ours

    def close(self) -> None:
        """Stop reading, and close both pipes."""
        for pump in self._pumps:
            pump.cancel()
        for transport in self._transports:
            transport.close()
        for pipe in list(self._pipes.values())[len(self._transports) :]:
            pipe.close()  # never handed to a transport

    async def _pump(self, channel: Channel, reader: asyncio.StreamReader) -> None:
        """Read one pipe to its end, and pass its lines to the sink."""
        screen, clock = Screen(prompts=self._prompts), asyncio.get_running_loop().time
        try:
            while True:
                try:
                    async with asyncio.timeout_at(screen.deadline()):
                        data = await reader.read(READ_BYTES)
                except TimeoutError:
                    self._pass_on(channel, screen.expire(clock()))
                    continue
                if not data:
                    return
                self._pass_on(channel, screen.feed(data, clock()))
        finally:
            self._pass_on(channel, screen.finish())

    def _pass_on(self, channel: Channel, shown: list[Shown]) -> None:
        """Pass lines, prompts and redrawn lines to the sink."""
        for part in shown:
            if isinstance(part, Line):
                self._sink.write(channel, part.text)
            elif isinstance(part, Unfinished):
                self._sink.prompt(channel, part.text)
            else:
                self._sink.redraw(channel, part.text)


@dataclass(frozen=True, slots=True)
class Line:
    """A finished line, without its newline."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Redrawn:
    """New text in the place of the last `Redrawn`; empty: that one has become a line, or was erased."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Unfinished:
    """A part of a line, such as a prompt. The next `Unfinished` or `Line` continues it, and does not repeat it."""

    text: bytes


Shown = Line | Redrawn | Unfinished


class Screen:
    """Follows the terminal cursor of one output stream. Call `expire` at `deadline()`."""

    def __init__(self, limit: int = MAX_LINE_BYTES, *, prompts: bool = False) -> None:
        """`limit`: longest line in bytes, at least 4, the longest UTF-8 character. `prompts`: return `Unfinished`."""
        self._limit = limit
        self._prompts = prompts
        self._prompt_at: float | None = None
        """When the row's text counts as a prompt; None: the row has no such text."""
        self._row = bytearray()
        """The text of the row with the cursor."""
        self._incomplete = b""
        """The start of a control sequence, whose rest has not come yet."""
        self._drawn = False
        """The current row is being redrawn: after a carriage return, or after the cursor came back from below."""
        self._below = 0
        """Number of redrawn rows below the cursor."""
        self._fresh = False
        """The row has text that was not returned yet."""
        self._visible = False
        """The last `Redrawn` was not empty."""
        self._left: deque[tuple[bytes, float]] = deque()
        """Redrawn rows above the cursor, each with the time when it becomes a line unless the cursor comes back."""
        self._shown: list[Shown] = []
        """What the next call returns."""

    def feed(self, data: bytes, now: float) -> list[Shown]:
        """Return what these bytes show. They may be cut anywhere, also within a character."""
        shown = self._follow(data, now)
        if not self._prompts or not self._row or self._drawn or self._incomplete:
            self._prompt_at = None
        elif self._prompt_at is None or b"\n" in data:  # else a row of dots that grows steadily would never be shown
            self._prompt_at = now + PROMPT_S
        return shown

    def _follow(self, data: bytes, now: float) -> list[Shown]:
        """Move the cursor as the bytes say; return the lines and drawings that result."""
        self._settle(now)
        text = self._incomplete + data
        unfinished = _UNFINISHED.search(text)
        self._incomplete = unfinished.group() if unfinished else b""
        text = text.removesuffix(self._incomplete)
        if b"\n" in text and self._is_plain(text):
            *lines, rest = (bytes(self._row) + text).split(b"\n")
            self._row[:], self._fresh = rest, bool(rest)
            return [*self._take_shown(), *map(Line, lines)]
        at = 0
        for control in _CONTROL.finditer(text):
            self._write(text[at : control.start()])
            at = control.end()
            if control.group() == b"\r":
                self._return()
            elif control.group().endswith(b"\n"):
                self._go_down(now)
            elif control.group() == _ERASE_ROW:
                self._row.clear()
                self._fresh = True
            else:
                self._go_up(int(control.group(1) or 1))
        self._write(text[at:])
        if self._drawn:
            self._redraw()
        return self._take_shown()

    def deadline(self) -> float | None:
        """Return when a row becomes a line or a prompt if nothing is written before; None: there is no such row."""
        if self._prompt_at is not None:
            return self._prompt_at
        return self._left[0][1] if self._left else None

    def expire(self, now: float) -> list[Shown]:
        """Return the redrawn rows that have become lines, and the text that has become a prompt."""
        self._settle(now)
        if self._prompt_at is not None and now >= self._prompt_at:
            self._end_rows()
            self._shown.append(Unfinished(bytes(self._row)))
            self._row.clear()
            self._prompt_at, self._fresh = None, False
        return self._take_shown()

    def finish(self) -> list[Shown]:
        """Return what was not returned yet, at the end of the stream."""
        self._end_rows()
        if self._row.strip():
            self._show(b"")
            self._shown.append(Line(bytes(self._row)))
        self._row.clear()
        self._incomplete, self._prompt_at = b"", None
        return self._take_shown()

    def _is_plain(self, text: bytes) -> bool:
        """Return whether the text has only short lines and no drawings. Most output does, and then takes a tenth of
        the time.
        """
        drawn = self._drawn or self._left or b"\r" in text or b"\x1b" in text
        return not drawn and len(self._row) + len(text) <= self._limit

    def _take_shown(self) -> list[Shown]:
        """Return what was shown since the last call."""
        shown, self._shown = self._shown, []
        return shown

    def _write(self, text: bytes) -> None:
        """Add text to the row, and split off lines if the row gets too long. `text` has no control sequences."""
        if not text:
            return
        self._row += text
        self._fresh = True
        at = 0
        while len(self._row) - at > self._limit:
            end = _letter_start(self._row, at + self._limit)
            self._shown.append(Line(bytes(self._row[at:end])))
            at = end
        del self._row[:at]

    def _return(self) -> None:
        """Handle a carriage return: the row's text was a drawing, and the next text replaces it."""
        self._redraw()
        self._drawn = bool(self._row.strip()) or not self._row
        self._row.clear()

    def _go_down(self, now: float) -> None:
        """Handle a newline: it ends a plain row, but a redrawn one may still change when the cursor comes back."""
        if self._drawn:
            self._left.append((bytes(self._row), now + LEFT_S))
            if len(self._left) > MAX_ROWS:
                self._end_row()
        else:
            self._end_rows()
            self._shown.append(Line(bytes(self._row)))
        self._row.clear()
        self._drawn, self._fresh = self._below > 0, False
        self._below = max(0, self._below - 1)

    def _go_up(self, rows: int) -> None:
        """Move the cursor up, to redraw a row above."""
        self._redraw()
        self._row.clear()  # a row above that has become a line already is written again as a new one
        for _ in range(min(rows, len(self._left))):
            self._row[:] = self._left.pop()[0]
        self._drawn, self._fresh = True, False
        self._below = min(self._below + rows, MAX_ROWS)

    def _redraw(self) -> None:
        """Show the row if it has changed."""
        if self._fresh:
            self._show(bytes(self._row) if self._row.strip() else b"")
            self._fresh = False

    def _settle(self, now: float) -> None:
        """Turn redrawn rows into lines to which the cursor has not come back in time."""
        while self._left and now >= self._left[0][1]:
            self._end_row()

    def _end_rows(self) -> None:
        """Turn all redrawn rows above the cursor into lines."""
        while self._left:
            self._end_row()

    def _end_row(self) -> None:
        """Turn the oldest redrawn row above the cursor into a line."""
        text, _ = self._left.popleft()
        if text.strip():
            self._show(b"")
            self._shown.append(Line(text))

    def _show(self, text: bytes) -> None:
        """Replace the last drawing by `text`."""
        if text or self._visible:
            self._shown.append(Redrawn(text))
        self._visible = bool(text)


def _letter_start(text: bytearray, at: int) -> int:
    """Return the start of the UTF-8 character that a cut at `at` would split; `at` if there is none."""
    for start in range(at, max(at - _LETTER_BYTES, 0), -1):
        if text[start] & 0xC0 != 0x80:  # not a continuation byte
            return start
    return at
