"""Text without a newline, such as a prompt, reaches the terminal and the log at once, and only once."""

from __future__ import annotations

import io
import json

from adpsgd_node.daemon.script.script_output import PROMPT_S, Line, NamedSink, Redrawn, Screen, Unfinished
from adpsgd_node.telemetry.log import LogFormat
from adpsgd_node.telemetry.node_output import NodeOutput
from adpsgd_node.telemetry.output import Channel, LineWriter

OUT, ERROR = Channel.OUT, Channel.ERROR


def test_text_that_gets_no_newline_becomes_a_prompt() -> None:
    screen = Screen(prompts=True)
    assert screen.feed(b"-> loss.backward()\n(Pdb) ", 0.0) == [Line(b"-> loss.backward()")]
    assert screen.deadline() == PROMPT_S
    assert screen.expire(PROMPT_S) == [Unfinished(b"(Pdb) ")]
    assert screen.deadline() is None
    assert screen.feed(b"42\n", 5.0) == [Line(b"42")]
    assert screen.finish() == []


def test_line_whose_newline_comes_in_time_stays_whole() -> None:
    screen = Screen(prompts=True)
    assert screen.feed(b"one", 0.0) == []
    assert screen.feed(b"\ntw", 0.9 * PROMPT_S) == [Line(b"one")]
    assert screen.expire(PROMPT_S) == []
    assert screen.feed(b"o\n", 1.5 * PROMPT_S) == [Line(b"two")]
    assert screen.deadline() is None


def test_dots_that_come_steadily_are_shown() -> None:
    screen = Screen(prompts=True)
    screen.feed(b".", 0.0)
    screen.feed(b".", PROMPT_S / 2)
    assert screen.expire(PROMPT_S) == [Unfinished(b"..")]


def test_progress_bar_is_no_prompt() -> None:
    leading, trailing = Screen(prompts=True), Screen(prompts=True)
    assert leading.feed(b"\r 10%", 0.0) == [Redrawn(b" 10%")]
    trailing.feed(b" 10%\r", 0.0)
    assert leading.deadline() is trailing.deadline() is None


def test_script_without_a_terminal_has_only_whole_lines() -> None:
    screen = Screen()
    screen.feed(b"loading ", 0.0)
    assert screen.expire(100.0) == []
    assert screen.feed(b"done\n", 100.0) == [Line(b"loading done")]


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


def test_rest_of_a_line_follows_its_beginning(tmp_path) -> None:
    calls = ("prompt", OUT, b"loading"), ("prompt", OUT, b".."), ("write", OUT, b" done"), ("write", OUT, b"next")
    assert written(tmp_path, *calls) == b"[a] loading.. done\n[a] next\n"


def test_other_line_is_not_appended_to_a_prompt(tmp_path) -> None:
    calls = ("prompt", OUT, b"go on? "), ("write", ERROR, b"warning"), ("write", OUT, b"epoch 1")
    assert written(tmp_path, *calls) == b"[a] go on? \n[a] warning\n[a] epoch 1\n"


def test_late_newline_adds_no_empty_line(tmp_path) -> None:
    calls = ("prompt", OUT, b"text"), ("write", ERROR, b"warning"), ("write", OUT, b"")
    assert written(tmp_path, *calls) == b"[a] text\n[a] warning\n"


def test_last_prompt_is_ended_for_the_shell(tmp_path) -> None:
    assert written(tmp_path, ("prompt", OUT, b"(Pdb) ")) == b"[a] (Pdb) \n"


def test_json_log_has_a_prompt_as_a_line_of_its_own(tmp_path) -> None:
    text = written(tmp_path, ("prompt", OUT, b"go on? "), ("write", OUT, b"epoch 1"), form=LogFormat.JSON)
    assert [json.loads(line)["message"] for line in text.splitlines()] == ["go on? ", "epoch 1"]
