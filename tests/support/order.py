"""A plugin of pytest that orders the tests for xdist's workers, so that all workers end at about the same time."""

from __future__ import annotations

import pytest

WITH_NODES = ("tests/integration/", "tests/released/")
COMPUTING_LIMIT_S = 600
"""Time limit of slow tests without real nodes: they compute all the time, and share their processor."""


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        items.sort(key=_place)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "slow" in marks and "timeout" not in marks and not item.nodeid.startswith(WITH_NODES):
            item.add_marker(pytest.mark.timeout(COMPUTING_LIMIT_S))


def _place(item: pytest.Item) -> tuple[bool, bool, bool]:
    """Put tests with real nodes first, so that they share the processors with others that wait; long before short.

    Tests with many nodes come last, when most workers have ended.
    """
    marks = {mark.name for mark in item.iter_markers()}
    return "many_nodes" in marks, not item.nodeid.startswith(WITH_NODES), marks.isdisjoint({"extended", "slow"})
