"""Boot numbers grow from life to life, whatever the clock and the disk do."""

from __future__ import annotations

import errno
import logging
import os
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from adpsgd_node.daemon.membership.identity import MAX_BOOT, MAX_OUTBID, BootFile
from adpsgd_node.ids import NodeId


def own(number: int) -> NodeId:
    return NodeId("a", number)


@pytest.fixture(autouse=True)
def clock_at_5000_ms(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 5_000_000_000)
    caplog.set_level(logging.INFO, "adpsgd_node")


def test_a_clock_that_went_back_or_stands_still_does_not_number_a_life_lower(tmp_path: Path, monkeypatch) -> None:
    for milliseconds, number in [(5_000, 5_000), (5_000, 5_001), (1_000, 5_002), (9_000, 9_000)]:
        monkeypatch.setattr(time, "time_ns", Mock(return_value=milliseconds * 1_000_000))
        assert BootFile(tmp_path).next() == number


@pytest.mark.parametrize("content", [b"", b"\xff\n", b"-3\n", b"12 13\n", str(MAX_BOOT).encode(), b"9" * 1000])
def test_a_file_that_holds_no_boot_number_is_written_anew_with_a_word_in_the_log(tmp_path, content, caplog) -> None:
    (tmp_path / "boot").write_bytes(content)
    assert BootFile(tmp_path).next() == 5_000
    assert "damaged" in caplog.text
    assert (tmp_path / "boot").read_text() == "5000\n"


def test_without_a_writable_file_the_clock_numbers_the_life(tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert BootFile(tmp_path).next() == 5_000
    assert "cannot write" in caplog.text
    assert list(tmp_path.iterdir()) == []


def test_a_ghost_is_outbid_and_the_next_life_starts_above_that(tmp_path: Path) -> None:
    boots = BootFile(tmp_path)
    ghost = own(boots.next() + 10**9)
    assert boots.exceed(own(1), ghost) == own(ghost.boot + 1)
    assert BootFile(tmp_path).next() == ghost.boot + 2


def test_only_a_ghost_with_a_larger_number_within_the_limit_is_outbid_and_only_a_few_times(tmp_path: Path) -> None:
    boots = BootFile(tmp_path)
    assert [boots.exceed(own(7), own(ghost)) for ghost in (6, 7, MAX_BOOT)] == [None] * 3
    assert not boots.path.exists()
    outbid = [boots.exceed(own(10_000 * life), own(10_000 * life + 1)) for life in range(1, MAX_OUTBID + 2)]
    assert [each is not None for each in outbid] == [True] * MAX_OUTBID + [False]
