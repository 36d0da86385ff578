"""The log lines about members, in virtual time."""

from __future__ import annotations

import asyncio
import logging

import pytest

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.membership.member_log import FEW, LONGEST_WAVE_S, QUIET_S, MemberLog
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.telemetry.log import MAX_VALUE_LENGTH
from support.virtual_clock import in_virtual_time

MANY = 128


@pytest.fixture(autouse=True)
def _all_levels(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "adpsgd_node")


def member(index: int, state: MemberState = MemberState.ALIVE) -> Member:
    return Member(NodeId(f"n{index}", 1), Address(f"n{index}:1"), 0, state, Phase.TRAINING)


@in_virtual_time
async def test_in_a_small_run_each_change_has_its_line_at_once(caplog: pytest.LogCaptureFixture) -> None:
    log = MemberLog()
    log.note(member(1), FEW)
    log.note(member(2), FEW)
    assert caplog.messages == [f"n{index} is now alive, and takes part in the run" for index in (1, 2)]


@in_virtual_time
async def test_wave_of_joins_is_one_line(caplog: pytest.LogCaptureFixture) -> None:
    log = MemberLog()
    for index in range(100):
        log.note(member(index), MANY)
        await asyncio.sleep(0.1)
    await asyncio.sleep(QUIET_S)
    assert caplog.messages == ["n0, n1, n2, n3, n4 and 95 more are now alive, and take part in the run"]


@in_virtual_time
async def test_wave_that_does_not_end_is_logged_all_the_same(caplog: pytest.LogCaptureFixture) -> None:
    log = MemberLog()
    for index in range(int(LONGEST_WAVE_S) + 2):
        log.note(member(index), MANY)
        await asyncio.sleep(1.0)
    assert len(caplog.messages) == 1


@in_virtual_time
async def test_each_dead_member_is_named_in_lines_that_are_not_cut(caplog: pytest.LogCaptureFixture) -> None:
    log = MemberLog()
    for index in range(64):
        log.note(member(index, MemberState.DEAD), MANY)
    log.flush()
    assert all(f"n{index} is now dead" in caplog.text for index in range(64))
    assert caplog.text.count(" is now dead") == 64
    assert len(caplog.messages) == 5
    assert max(map(len, caplog.messages)) <= MAX_VALUE_LENGTH


@in_virtual_time
async def test_lines_about_one_member_keep_their_order(caplog: pytest.LogCaptureFixture) -> None:
    log = MemberLog()
    log.note(member(2), MANY)
    log.note(member(1, MemberState.SUSPECT), MANY)
    log.note(member(1), MANY)
    await asyncio.sleep(QUIET_S + 1)
    assert [line.partition(":")[0].partition(", and")[0] for line in caplog.messages] == [
        "n1 is now suspect",
        "n2, n1 are now alive",
    ]
