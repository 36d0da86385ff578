"""A plugin of pytest that shares out the tests among xdist's workers, and keeps `make test` short.

A test with real nodes has up to a dozen processes. If all workers ran such tests at once, each process would get a
tenth of a processor, and the nodes that already train would use up the time that the others need for their start.
"""

from __future__ import annotations

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

WITH_NODES = ("tests/integration/", "tests/released/")
FAST_WITH_NODES = (
    "tests/integration/test_training.py",
    "tests/integration/test_http_pages.py",
    "tests/integration/test_auto.py::test_the_regression_example_saves_the_runs_model_on_both_nodes",
)
"""What `make test` runs of these folders. The rest is `extended`: it takes long, or needs the git history."""
ESSENTIAL = (
    "tests/conformance/",
    "tests/integration/test_beside_one_machine.py",
    "tests/integration/test_last_files.py",
    "tests/integration/test_scripts_with_state.py",
    "tests/integration/test_step_cost.py",
    "tests/properties/",
    "tests/released/",
    "tests/simulation/",
    "tests/unit/auto/pace/",
    "tests/unit/test_",
)
"""The extended tests that `make test-ci` has time for, besides those with the mark `guarantee`."""
COMPUTING_LIMIT_S = 600
"""Time limit of slow tests without real nodes: they compute all the time."""


class HalfWithNodes(LoadFileScheduling):
    """Gives the files with real nodes to every second worker, and the others to the rest, while there are both."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        runs_nodes = int(node.gateway.id.removeprefix("gw")) % 2 == 0
        if file := next((file for file in self.workqueue if file.startswith(WITH_NODES) == runs_nodes), None):
            self.workqueue.move_to_end(file, last=False)
        super()._assign_work_unit(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> HalfWithNodes | None:
    return HalfWithNodes(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        items.sort(key=_place)
    for item in items:
        if item.nodeid.startswith(WITH_NODES) and not item.nodeid.startswith(FAST_WITH_NODES):
            item.add_marker(pytest.mark.extended)  # after sorting, which starts with the files that mark themselves
        marks = {mark.name for mark in item.iter_markers()}
        if "extended" not in marks or "guarantee" in marks or item.nodeid.startswith(ESSENTIAL):
            item.add_marker(pytest.mark.essential)
        if "slow" in marks and "timeout" not in marks and not item.nodeid.startswith(WITH_NODES):
            item.add_marker(pytest.mark.timeout(COMPUTING_LIMIT_S))


def _place(item: pytest.Item) -> tuple[bool, bool, bool]:
    """Put tests with real nodes first, and long before short, so that all workers end at about the same time.

    Tests with many nodes come last, when most workers have ended.
    """
    marks = {mark.name for mark in item.iter_markers()}
    return "many_nodes" in marks, not item.nodeid.startswith(WITH_NODES), marks.isdisjoint({"extended", "slow"})
