"""Only half of the workers run real nodes, as long as there are other tests."""

from __future__ import annotations

from unittest.mock import Mock

from support.order import HalfWithNodes


def test_every_second_worker_gets_the_files_with_nodes_and_then_the_others() -> None:
    files = ["tests/integration/a", "tests/integration/b", "tests/released/c", *(f"tests/unit/{one}" for one in "defg")]
    tests = [f"{file}::{number}" for file in files for number in range(3)]
    scheduler = HalfWithNodes(Mock(getvalue=lambda _: ["4*popen"], option=Mock(loadscopereorder=False)))
    workers = [Mock(gateway=Mock(id=f"gw{number}"), shutting_down=False) for number in range(4)]
    for worker in workers:
        scheduler.add_node(worker)
    for worker in workers:
        scheduler.add_node_collection(worker, tests)
    scheduler.schedule()
    for number in (1, 0, 2):
        (first, *_), *_ = workers[number].send_runtest_some.call_args.args
        scheduler.mark_test_complete(workers[number], first)
    assert ["".join(file[-1] for file in scheduler.assigned_work[one]) for one in workers] == ["ac", "df", "bg", "e"]
