"""That written lines arrive in order, and that a reader who does not read holds nobody up."""

from __future__ import annotations

import io
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from adpsgd_node.telemetry.output import MAX_QUEUED_LINES, Channel, LineWriter, own_terminals
from support.terminal import Terminal

PATIENCE_S = 10.0
ERASE = b"\r\x1b[K"


def wait_until(holds: Callable[[], object]) -> None:
    limit = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > limit:
            raise TimeoutError("it never came")
        time.sleep(0.001)  # between two looks


class BlockedStream(io.RawIOBase):
    """A terminal stopped with Ctrl-S: a write waits until `reading` is set."""

    def __init__(self) -> None:
        self.reading = threading.Event()
        self.entered = threading.Event()
        self.text = b""

    def write(self, text: bytes) -> int:  # type: ignore[override]
        self.entered.set()
        assert self.reading.wait(PATIENCE_S)
        self.text += text
        return len(text)


def test_lines_arrive_in_order_on_the_stream_they_were_meant_for() -> None:
    out, error = io.BytesIO(), io.BytesIO()
    writer = LineWriter(out, error)
    for number in range(100):
        writer.write(Channel.OUT, b"out %d" % number)
        writer.error(f"error {number}")
    assert writer.close(PATIENCE_S)
    assert out.getvalue().splitlines() == [b"out %d" % number for number in range(100)]
    assert error.getvalue().splitlines() == [b"error %d" % number for number in range(100)]


def test_writing_does_not_wait_for_a_blocked_reader_and_says_what_it_dropped() -> None:
    out = BlockedStream()
    writer = LineWriter(out, io.BytesIO())  # type: ignore[arg-type]
    writer.write(Channel.OUT, b"first")
    assert out.entered.wait(PATIENCE_S)
    for _ in range(MAX_QUEUED_LINES + 7):
        writer.write(Channel.OUT, b"more")
    assert not writer.close(0.01), "closing gives up on a reader that does not read"
    out.reading.set()
    assert writer.close(PATIENCE_S)
    lines = out.text.splitlines()
    assert lines.count(b"more") == MAX_QUEUED_LINES
    assert lines[-1] == b"(7 lines are missing here: this output was not read fast enough)"


def test_reader_that_went_away_does_not_silence_the_other_stream() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    error = io.BytesIO()
    with os.fdopen(writing, "wb", buffering=0) as gone:
        writer = LineWriter(gone, error)
        writer.write(Channel.OUT, b"lost")
        writer.error("kept")
        assert writer.close(PATIENCE_S)
    assert error.getvalue() == b"kept\n"


def test_progress_bar_without_a_terminal_is_a_line_now_and_then() -> None:
    error, now = io.BytesIO(), [0.0]
    writer = LineWriter(io.BytesIO(), error, clock=lambda: now[0])
    for step in range(250):
        now[0] = step * 0.1
        writer.redraw(Channel.ERROR, b"%d%%" % step)
        writer.redraw(Channel.ERROR, b"")
    assert writer.close(PATIENCE_S)
    assert error.getvalue().splitlines() == [b"0%", b"100%", b"200%"]


def test_progress_bar_stays_the_last_line_of_a_terminal() -> None:
    error = io.BytesIO()
    writer = LineWriter(io.BytesIO(), error, terminals=(Channel.ERROR,))
    writer.redraw(Channel.ERROR, b"50%")
    wait_until(lambda: b"50%" in error.getvalue())
    writer.error("a warning")
    wait_until(lambda: error.getvalue().count(b"50%") == 2)
    before_bar, _, after_line = error.getvalue().partition(b"a warning\n")
    assert before_bar.endswith(ERASE)
    assert b"50%" in after_line
    assert writer.close(PATIENCE_S)
    assert error.getvalue().endswith(ERASE)


def test_line_that_no_terminal_is_to_draw_is_written_now_and_then_there_too() -> None:
    error = io.BytesIO()
    writer = LineWriter(io.BytesIO(), error, terminals=(Channel.ERROR,), clock=lambda: 0.0)
    for _ in range(3):
        writer.redraw(Channel.ERROR, b"{}", on_terminal=False)
    assert writer.close(PATIENCE_S)
    assert error.getvalue() == b"{}\n"


def test_only_a_terminal_in_whose_foreground_we_are_is_drawn_on(tmp_path: Path) -> None:
    leader, terminal = os.openpty()
    with os.fdopen(leader, "wb"), os.fdopen(terminal, "wb") as other, (tmp_path / "log").open("wb") as file:
        assert own_terminals(other, file) == frozenset()
        assert own_terminals(io.BytesIO(), io.BytesIO()) == frozenset()
    code = "import sys; from adpsgd_node.telemetry.output import own_terminals as t\n"
    code += "print(sorted(channel.value for channel in t(sys.stdout.buffer, sys.stderr.buffer)))"
    with Terminal([sys.executable, "-c", code]) as own:
        own.until("['stderr', 'stdout']")
