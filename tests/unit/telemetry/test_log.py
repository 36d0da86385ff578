"""How log lines look, and how often repeated ones are written."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

import pytest

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.telemetry.log import (
    MAX_VALUE_LENGTH,
    RETRY_PATIENCE_S,
    ROOT,
    EventLog,
    LogFormat,
    LogLevel,
    OncePer,
    RetryLog,
    change_logging,
    output_line,
    set_up_logging,
)


@pytest.fixture
def written() -> Iterator[list[str]]:
    lines: list[str] = []
    yield lines
    logger = logging.getLogger(ROOT)
    logger.handlers.clear()
    logger.setLevel(logging.NOTSET)
    logger.propagate = True


def test_line_has_the_same_parts_as_text_and_from_the_next_line_on_as_json(written: list[str]) -> None:
    set_up_logging("node-1", write=written.append)
    log, node = EventLog("exchange"), NodeId("node-2", 1797932444396)
    member = Member(node, Address("10.0.0.2:7400"), 0, MemberState.ALIVE, Phase.IDLE)
    log.warning("declined", peer=node, by=member, why="too busy", distance=0.12345678, nothing="")
    change_logging(form=LogFormat.JSON)
    log.info("averaged", peer=node, by=member, steps=3, loss=float("nan"))
    time, _, rest = written[0].partition(" ")
    assert (
        rest == 'WARNING node-1 exchange: declined. peer=node-2 by=node-2 why="too busy" distance=0.123457 nothing=""'
    )
    entry = json.loads(written[1], parse_constant=lambda name: pytest.fail(f"{name} is no JSON"))
    assert time[-1] == entry.pop("time")[-1] == "Z"
    assert entry.pop("fields") == {"peer": str(node), "by": str(member), "steps": 3, "loss": "nan"}
    assert entry == {"level": "INFO", "node": "node-1", "component": "exchange", "message": "averaged"}


def test_line_of_a_script_has_the_parts_of_any_other() -> None:
    text = 'loss "0.5"\t' + "y" * MAX_VALUE_LENGTH
    entry = json.loads(output_line("node-1", "stderr", text))
    assert (entry.pop("time")[-1], entry.pop("fields")) == ("Z", {"stream": "stderr"})
    assert entry == {"level": "INFO", "node": "node-1", "component": "script output", "message": text}


def test_level_and_sink_are_those_that_were_set_last(written: list[str]) -> None:
    earlier: list[str] = []
    set_up_logging("node-1", write=earlier.append)
    set_up_logging("node-1", level=LogLevel.WARNING, write=written.append)
    log = EventLog("exchange")
    log.debug("not this")
    log.info("nor this")
    log.error("but this")
    change_logging(LogLevel.DEBUG)
    log.debug("and this")
    assert earlier == []
    lines = [line.partition(" ")[2] for line in written]
    assert lines == ["ERROR node-1 exchange: but this", "DEBUG node-1 exchange: and this"]


@pytest.mark.parametrize("form", list(LogFormat))
def test_value_from_a_peer_cannot_forge_a_line_or_flood_the_log(written: list[str], form: LogFormat) -> None:
    set_up_logging("node-1", form=form, write=written.append)
    EventLog("exchange").warning("100%s\n", detail="x\n2026-01-01 ERROR \x1b[31m" + "y" * 10_000)
    assert len(written) == 1
    assert written[0].isprintable()
    assert len(written[0]) < 2 * MAX_VALUE_LENGTH


def test_warnings_have_color_on_a_terminal_and_none_in_the_copy(written: list[str]) -> None:
    copy: list[str] = []
    set_up_logging("node-1", write=written.append, colored=True, copy=copy.append)
    log = EventLog("exchange")
    log.info("plain")
    log.warning("yellow")
    log.error("red")
    assert [line.startswith("\x1b[") for line in written] == [False, True, True]
    assert [line.endswith("\x1b[0m") for line in written] == [False, True, True]
    assert len(copy) == 3
    assert all(line.isprintable() for line in copy)
    change_logging(form=LogFormat.JSON)
    log.error("an object for programs")
    assert json.loads(written[3]) == json.loads(copy[3])


@pytest.mark.parametrize("form", list(LogFormat))
def test_fault_of_our_own_is_written_with_its_traceback(written: list[str], form: LogFormat) -> None:
    set_up_logging("node-1", form=form, write=written.append)
    try:
        raise RuntimeError("broken invariant")
    except RuntimeError as error:
        EventLog("exchange").exception("task failed", error, task="gossip")
    assert all(part in written[0] for part in ("task failed", "Traceback", "broken invariant"))


def test_failed_attempts_are_a_warning_only_once_they_have_lasted(written: list[str]) -> None:
    set_up_logging("node-1", write=written.append)
    retries = RetryLog(EventLog("adopt"), 10.0)
    for now in (0.0, 1.0, RETRY_PATIENCE_S - 1, RETRY_PATIENCE_S, RETRY_PATIENCE_S + 1):
        retries.failed(now, "no answer")
    retries.succeeded()
    retries.failed(2 * RETRY_PATIENCE_S, "no answer")
    assert [line.split()[1] for line in written] == ["INFO", "INFO", "WARNING", "INFO"]


def test_failure_that_needs_the_user_is_a_warning_at_once(written: list[str]) -> None:
    set_up_logging("node-1", write=written.append, terminal=True)
    retries = RetryLog(EventLog("membership"), 10.0)
    retries.failed(0.0, "no answer")
    retries.failed(1.0, "another key", needs_user=True)
    assert written == ["No answer", "Warning: another key"]


def test_event_is_due_once_in_each_interval() -> None:
    due = OncePer(10.0, 8).due
    assert [due("a", now) for now in (0.0, 9.9, 10.0, 19.9)] == [True, False, True, False]


def test_each_key_has_its_interval_and_a_full_table_forgets_the_longest_unused() -> None:
    due = OncePer(10.0, 2).due
    assert [due(key, now) for now, key in enumerate("abacab")] == [True, True, False, True, False, True]
