"""How a script's bytes become marked lines, a progress bar one line that changes, and a prompt is shown at once."""

from __future__ import annotations

import io
import json
from collections.abc import Iterable
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.daemon.script.script_output import (
    LEFT_S,
    MAX_LINE_BYTES,
    PROMPT_S,
    Line,
    NamedSink,
    Redrawn,
    Screen,
    Unfinished,
)
from adpsgd_node.telemetry.log import LogFormat
from adpsgd_node.telemetry.node_output import NodeOutput
from adpsgd_node.telemetry.output import Channel, LineWriter


def test_lines_and_bars_have_the_name_of_the_node_and_no_terminal_draws_a_bar_of_a_json_log() -> None:
    sink = Mock()
    named = NamedSink("node-1", sink)
    named.write(Channel.ERROR, b"loss 0.5")
    sink.write.assert_called_once_with(Channel.ERROR, b"[node-1] loss 0.5")
    named.redraw(Channel.ERROR, b" 50%")
    named.redraw(Channel.ERROR, b"")
    NamedSink("node-1", sink, LogFormat.JSON).redraw(Channel.ERROR, b" 50%")
    bar, erased, entry = (each.args[1] for each in sink.redraw.call_args_list)
    assert (bar, erased, json.loads(entry)["message"]) == (b"[node-1]  50%", b"", " 50%")
    assert [each.kwargs.get("on_terminal", True) for each in sink.redraw.call_args_list] == [True, True, False]


UP = b"\x1b[A"


def lines(shown: Iterable[Line | Redrawn]) -> list[bytes]:
    return [part.text for part in shown if isinstance(part, Line)]


def test_lines_are_cut_wherever_the_stream_was_cut() -> None:
    screen = Screen()
    assert screen.feed(b"one\ntw", 0.0) == [Line(b"one")]
    assert screen.expire(100.0) == [], "a script without a terminal has only whole lines"
    assert screen.feed(b"o\n\nthree\r", 100.0) == [Line(b"two"), Line(b"")]
    assert screen.feed(b"\nfour\r\nfi", 100.0) == [Line(b"three"), Line(b"four")]
    assert lines(screen.finish()) == [b"fi"]
    assert screen.finish() == []


def test_progress_bar_is_one_line_that_changes_and_stays_when_it_has_ended() -> None:
    screen = Screen()
    assert screen.feed(b"\r 10%", 0.0) == [Redrawn(b" 10%")]
    assert screen.feed(b"\r 20%", 0.1) == [Redrawn(b" 20%")]
    assert screen.feed(b"\r100%\n", 0.2) == []
    deadline = screen.deadline()
    assert deadline is not None
    assert screen.expire(deadline) == [Redrawn(b""), Line(b"100%")]
    assert screen.deadline() is None


def test_what_follows_a_bar_comes_after_it() -> None:
    assert lines(Screen().feed(b"\r100%\nepoch 1\n", 0.0)) == [b"100%", b"epoch 1"]


def test_bar_that_returns_behind_its_text_is_one_line_too() -> None:
    screen = Screen()
    shown = [*screen.feed(b" 10%\r", 0.0), *screen.feed(b" 20%\r", 0.1), *screen.feed(b"done\n", 0.2)]
    assert shown == [Redrawn(b" 10%"), Redrawn(b" 20%")]
    assert lines(screen.finish()) == [b"done"]


def test_bar_below_another_makes_no_lines_while_both_are_drawn() -> None:
    screen = Screen()
    shown = screen.feed(b"\router 0%", 0.0)
    for step in range(1, 100):
        for text in (b"\n", b"\rinner %d%%" % step, UP):  # each is a write of its own
            shown += screen.feed(text, step * 0.1)
    assert lines(shown) == []
    assert shown[-1] == Redrawn(b"inner 99%")
    assert lines(screen.feed(b"\router 100%\n", 10.0)) + lines(screen.finish()) == [b"outer 100%"]


def test_bar_that_ends_above_a_new_one_becomes_a_line() -> None:
    screen = Screen()
    screen.feed(b"\rinner 100%\n\router 33%", 0.0)
    shown: list[Line | Redrawn] = []
    for step in range(1, 10):
        shown += screen.feed(b"\n\rnext %d%%" % step + UP, step * 0.1)
    assert lines(shown) == [b"inner 100%"]


def test_bar_that_is_erased_leaves_nothing_and_that_of_a_script_that_dies_is_its_last_line() -> None:
    screen = Screen()
    screen.feed(b"\r 50%", 0.0)
    assert screen.feed(b"\r    \r", 0.1) == [Redrawn(b"")]
    assert screen.feed(b"written meanwhile\n\r 51%", 0.1) == [Line(b"written meanwhile"), Redrawn(b" 51%")]
    assert screen.finish() == [Redrawn(b""), Line(b" 51%")]


def test_block_that_is_drawn_again_from_its_first_row_is_not_glued_together() -> None:
    screen = Screen()
    assert lines(screen.feed(b"loss 3\nstep 1\n", 0.0)) == [b"loss 3", b"step 1"]
    up = b"\x1b[1A\x1b[2K"  # as rich draws where it is told that it has a terminal
    shown = [*screen.feed(b"\r" + 2 * up + b"loss 2\nstep 2\n", 0.1), *screen.feed(2 * up + b"loss 1\nstep 3\n", 0.2)]
    assert lines(shown) == []
    assert lines(screen.finish()) == [b"loss 1", b"step 3"]


@pytest.mark.parametrize("piece_bytes", [7, 8192, 65536])
def test_letters_stay_whole_at_whatever_size_the_pipe_is_read(piece_bytes: int) -> None:
    text = "x" + "é€😀" * 30_000
    data, screen = text.encode() + b"\n", Screen()
    shown = [line for at in range(0, len(data), piece_bytes) for line in screen.feed(data[at : at + piece_bytes], 0.0)]
    pieces = [line.decode() for line in lines(shown)]
    assert "".join(pieces) == text
    assert len(pieces) == 2
    assert all(len(line) <= MAX_LINE_BYTES for line in lines(shown))


def test_line_up_to_the_limit_comes_whole_and_a_longer_one_in_pieces() -> None:
    screen = Screen(limit=4)
    assert lines(screen.feed(b"abcd\nabcdefghij", 0.0)) == [b"abcd", b"abcd", b"efgh"]
    assert lines(screen.feed(b"kl\nm", 0.0)) == [b"ijkl"]
    assert lines(screen.finish()) == [b"m"]


plain = st.binary(max_size=40).map(lambda data: data.translate(None, b"\r\x1b"))


@given(st.lists(plain, max_size=20), st.integers(4, 50))
def test_no_byte_is_lost_and_no_piece_is_longer_than_the_limit(feeds: list[bytes], limit: int) -> None:
    screen = Screen(limit)
    pieces = [piece for data in feeds for piece in lines(screen.feed(data, 0.0))]
    pieces += lines(screen.finish())
    assert b"".join(pieces).rstrip() == b"".join(feeds).replace(b"\n", b"").rstrip()  # blanks at the end are left out
    assert all(len(piece) <= limit for piece in pieces)


@given(st.lists(st.sampled_from([b"\r", b"\n", UP, b"\x1b", b"[", b"7", b"A", b" ", b"bar", b"\x1b[31m"]), max_size=60))
def test_any_mixture_of_controls_ends_and_keeps_nothing_back(feeds: list[bytes]) -> None:
    screen, now = Screen(), 0.0
    for data in feeds:
        screen.feed(data, now)
        now += LEFT_S / 3
    screen.finish()
    assert screen.deadline() is None
    assert screen.finish() == []


def test_tqdm_with_two_bars_gives_a_line_for_each_that_ends() -> None:
    tqdm = pytest.importorskip("tqdm").tqdm
    screen, shown = Screen(), []

    class Pipe(io.StringIO):
        def write(self, text: str) -> int:
            shown.extend(screen.feed(text.encode(), 0.0))
            return len(text)

    pipe = Pipe()
    for _ in tqdm(range(2), file=pipe, mininterval=0, desc="epoch"):
        for _ in tqdm(range(20), file=pipe, mininterval=0, desc="batch", leave=False):
            pass
    shown.extend(screen.finish())
    (line,) = lines(shown)
    assert line.startswith(b"epoch: 100%")


OUT, ERROR = Channel.OUT, Channel.ERROR


def test_text_that_gets_no_newline_in_time_becomes_a_prompt() -> None:
    screen = Screen(prompts=True)
    assert screen.feed(b"one", 0.0) == []
    assert screen.feed(b"\ntw", 0.9 * PROMPT_S) == [Line(b"one")]
    assert screen.expire(PROMPT_S) == []
    assert screen.feed(b"o\n", 1.5 * PROMPT_S) == [Line(b"two")]
    assert screen.deadline() is None
    assert screen.feed(b"three\n.", 10.0) == [Line(b"three")]
    screen.feed(b".", 10.0 + PROMPT_S / 2)  # dots that come steadily are shown, too
    assert screen.deadline() == 10.0 + PROMPT_S
    assert screen.expire(10.0 + PROMPT_S) == [Unfinished(b"..")]
    assert screen.deadline() is None
    assert screen.feed(b"42\n", 15.0) == [Line(b"42")]
    assert screen.finish() == []


def test_progress_bar_is_no_prompt() -> None:
    leading, trailing = Screen(prompts=True), Screen(prompts=True)
    assert leading.feed(b"\r 10%", 0.0) == [Redrawn(b" 10%")]
    trailing.feed(b" 10%\r", 0.0)
    assert leading.deadline() is trailing.deadline() is None


def written(tmp_path, *calls, form=LogFormat.TEXT):
    """Return what a terminal shows after these calls of a sink; the log file must have the same."""
    terminal = io.BytesIO()
    output = NodeOutput(LineWriter(terminal, terminal))
    output.open_copy(tmp_path / "node.log")
    sink = NamedSink("a", output, form)
    for method, channel, text in calls:
        getattr(sink, method)(channel, text)
    assert output.close(10.0)
    assert (tmp_path / "node.log").read_bytes() == terminal.getvalue()
    return terminal.getvalue()


@pytest.mark.parametrize(
    ("calls", "shown"),
    [
        ([("prompt", OUT, b".."), ("write", OUT, b" done"), ("write", OUT, b"next")], b".. done\n[a] next\n"),
        ([("write", ERROR, b"warning"), ("write", OUT, b"epoch 1")], b"\n[a] warning\n[a] epoch 1\n"),
        ([("write", ERROR, b"warning"), ("write", OUT, b"")], b"\n[a] warning\n"),
        ([], b"\n"),
    ],
    ids=["its rest", "another line", "late newline", "the shell"],
)
def test_only_the_rest_of_its_line_is_appended_to_a_prompt(tmp_path, calls, shown: bytes) -> None:
    assert written(tmp_path, ("prompt", OUT, b"loading"), *calls) == b"[a] loading" + shown


def test_json_log_has_a_prompt_as_a_line_of_its_own(tmp_path) -> None:
    text = written(tmp_path, ("prompt", OUT, b"go on? "), ("write", OUT, b"epoch 1"), form=LogFormat.JSON)
    assert [json.loads(line)["message"] for line in text.splitlines()] == ["go on? ", "epoch 1"]
