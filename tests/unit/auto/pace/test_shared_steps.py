"""The nodes share out the iterations of a script that reads its batches in a fixed order, so each is trained once."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

STEPS = 120
SLICES = f"for step in range({STEPS}):\n    train([step])"
READER = f"reader = iter(torch.arange({STEPS + 1})[:, None])\n"
FIXED = {
    "slices": SLICES,
    "beside random numbers": SLICES + "\n    torch.rand(1), random.random()",
    "read ahead": READER + f"x = next(reader)\nfor _ in range({STEPS}):\n backward(x)\n x = next(reader)\n update()",
    "a loader's list": f"batches = list(DataLoader(range({STEPS}), shuffle=True))\nfor x in batches: train(x)",
    "shuffled by its own generator": (
        "rng = np.random.default_rng(0)\nfor epoch in range(4):\n for row in rng.permutation(30):\n"
        "  train([30 * epoch + row])"
    ),
}
ACCUMULATING = f"for step in range({STEPS // 4}):\n for at in range(4):\n  backward([4 * step + at])\n update()"


def all_nodes(folder: Path, source: str, *batches: str, nodes: int = 2, **setting: Any) -> list[Outcome]:
    return [run_script(folder, source, *batches, index=index, nodes=nodes, **setting) for index in range(nodes)]


def times_trained(nodes: list[Outcome], rows: range) -> Counter[int]:
    """Count the rows by how often they were trained."""
    assert not [text for node in nodes for text in node.warnings]
    trained = Counter(row for node in nodes for row in node.rows)
    return Counter(trained[row] for row in rows)


@pytest.mark.parametrize("source", FIXED.values(), ids=FIXED)
def test_each_iteration_is_trained_by_one_node(tmp_path: Path, source: str) -> None:
    # The first iteration is made before the script joins, and the last one after the node has finished.
    times = times_trained(all_nodes(tmp_path, source), range(STEPS))
    assert times[1] >= STEPS - 2


def test_no_node_has_a_rhythm(tmp_path: Path) -> None:
    for node in all_nodes(tmp_path, SLICES, nodes=3):
        assert min(Counter(row % 3 for row in node.rows)[rest] for rest in range(3)) >= 6


@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_each_micro_batch_of_divided_steps_is_trained_by_one_node(tmp_path: Path, nodes: int) -> None:
    found = all_nodes(tmp_path, ACCUMULATING, nodes=nodes, divides=True)
    rows = range(4, STEPS - 4 * nodes)  # the simulated run may end some steps early
    assert times_trained(found, rows) == {1: len(rows)}
    assert {row // 4 for row in found[0].rows} & {row // 4 for row in found[1].rows} > {0}


def test_extra_samples_repeat_iterations_of_other_nodes(tmp_path: Path) -> None:
    nodes = all_nodes(tmp_path, SLICES, weight=0.75)
    times = times_trained(nodes, range(1, STEPS - 3))
    assert set(times) == {1, 2}
    assert times[2] == pytest.approx(STEPS / 3, abs=4)
    assert sum(node.samples - node.extra for node in nodes) == pytest.approx(STEPS, abs=3)


def test_a_node_makes_no_extra_samples_until_it_has_caught_up_with_its_peer(tmp_path: Path) -> None:
    source = f"""
    from adpsgd_node.trainer import shared_steps
    from adpsgd_node.core.assignment.lanes import LaneReport
    shared_steps.REPORT_INTERVAL_S = 0
    for step in range({STEPS}):
        train([step])
        if step == 10:
            bench.header.peer_lane.write(LaneReport(1, 2, head=40))
    """
    rows = set(run_script(tmp_path, source, weight=0.75).rows)
    assert len(rows & set(range(20, 40))) == 10
    assert len(rows & set(range(40, 60))) > 15


def test_a_late_node_begins_at_the_runs_progress(tmp_path: Path) -> None:
    nodes = all_nodes(tmp_path, SLICES, before=70)
    assert times_trained(nodes, range(STEPS - 1)) == {0: 70, 1: STEPS - 71}


def test_a_node_takes_the_stretch_that_a_slower_one_gives_it(tmp_path: Path) -> None:
    source = f"""
    from adpsgd_node.trainer import shared_steps
    from adpsgd_node.core.assignment.lanes import Gift, LaneReport
    shared_steps.REPORT_INTERVAL_S = 0
    for step in range({STEPS}):
        train([step])
        if step == 10:
            bench.header.peer_lane.write(LaneReport(1, 2, gifts=(Gift(20, 50, 1, 0, 0),)))
    """
    rows = set(run_script(tmp_path, source).rows)
    assert rows >= set(range(20, 50))
    assert len(rows & set(range(50, 70))) == 10


def test_a_node_trains_in_the_place_of_a_script_that_stands_still(tmp_path: Path) -> None:
    source = f"""
    from adpsgd_node.core.assignment import peer_heads
    from adpsgd_node.trainer import shared_steps
    shared_steps.REPORT_INTERVAL_S = peer_heads.LEAD_S = 0
    bench.others = 0
    for step in range({STEPS}):
        train([step])
    """
    assert run_script(tmp_path, source).samples >= STEPS - 5


def test_a_node_trains_all_iterations_once_the_other_is_gone(tmp_path: Path) -> None:
    source = SLICES + "\n    if step == 30: bench.set_nodes(1)"
    assert set(run_script(tmp_path, source).rows) >= set(range(35, STEPS - 1))


def test_the_last_line_learns_of_iterations_that_were_lost_with_a_node(tmp_path: Path) -> None:
    source = SLICES + "\n    if step == 30: bench.others = 0\n    if step == 70: bench.set_nodes(1)"
    assert "a node has gone without" in run_script(tmp_path, source).remarks
    assert "gone" not in run_script(tmp_path, SLICES + "\n    if step == 70: bench.set_nodes(1)").remarks


DRAWS = {
    "global": ("", "torch.randint(10**6, (2,))"),
    "numpy": ("rng = np.random.default_rng(0)", "rng.integers(10**6, size=2)"),
    "old numpy": ("rng = np.random.RandomState(0)", "rng.randint(10**6, size=2)"),
    "torch": ("rng = torch.Generator()", "torch.randint(10**6, (2,), generator=rng)"),
    "python": ("rng = random.Random(0)", "[rng.randrange(10**6)]"),
}


@pytest.mark.parametrize(("start", "draw"), DRAWS.values(), ids=DRAWS)
def test_random_batches_follow_the_run_and_repeat_their_calls(tmp_path: Path, start: str, draw: str) -> None:
    source = f"{start}\nfor step in range({STEPS}):\n train({draw})\n bench.others = 5"
    node = run_script(tmp_path, source)
    assert len(node.trained) < STEPS / 4  # its lane would be half of the steps
    assert node.forwards <= len(node.trained) + 6
    assert len(set(node.rows)) == len(node.rows)


def test_a_generator_that_a_thread_draws_from_is_left_alone(tmp_path: Path) -> None:
    source = f"""
    rng, ready = np.random.default_rng(0), queue.Queue(2)
    def fill():
        while True:
            ready.put(rng.integers(10**9, size=1))
    threading.Thread(target=fill, daemon=True).start()
    for step in range({STEPS}):
        train(batch := ready.get())
        note(int(batch[0]))
    """
    assert run_script(tmp_path, source).notes == run_script(tmp_path, source, nodes=0).notes
