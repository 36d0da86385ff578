"""A dict of recent entries drops what was set longest ago."""

from __future__ import annotations

from adpsgd_node.recent import RecentDict


def test_setting_an_entry_makes_it_the_newest_and_drops_the_oldest_beyond_the_limit() -> None:
    recent: RecentDict[str, int] = RecentDict(2)
    recent["a"], recent["b"] = 1, 2
    recent["a"] = 3
    recent["c"] = 4
    assert list(recent.items()) == [("a", 3), ("c", 4)]
    assert recent.pop("c") == 4
    recent["d"] = 5
    assert list(recent) == ["a", "d"], "a removed entry leaves room"
