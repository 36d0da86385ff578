"""Forward a script's output line by line, without flooding or blocking the daemon."""

from __future__ import annotations

import asyncio
import subprocess
from functools import partial
from typing import IO, Protocol

from adpsgd_node.daemon.script.screen import Line, Screen, Shown, Unfinished
from adpsgd_node.telemetry.log import LogFormat, output_line
from adpsgd_node.telemetry.output import Channel, LinePart

READ_BYTES = 65_536
"""Most bytes read from a pipe at a time, and most that asyncio buffers before it stops reading."""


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
