"""Nodes train together from real processes: alone, in company, on a ring, and joining late."""

from __future__ import annotations

import itertools
import re
import signal
import statistics

import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.header import DataParallelRank, read_place
from support.node_process import NodeProcess, Nodes, phase_of, relative_distance, state_of, trainer
from support.numpy_trainer import tensors

TOLERANCE = 1e-3
NAMES = ("n0", "n1", "n2", "n3")
ENOUGH = 20
"""Exchanges after which a node that also starts some, or also answers some, would have done so."""


async def _finish_alike(group: list[NodeProcess]) -> None:
    """All nodes end well, and any two models are within the tolerance."""
    for node in group:
        assert await node.ended() == 0, node.text()
        assert node.events("finished"), node.text()
        assert "this node ends while it averages" not in node.text()
        assert "Traceback" not in node.text()
    models = [read_tensors(node.model)["weight"] for node in group]
    distances = [relative_distance(one, other) for one, other in itertools.combinations(models, 2)]
    assert max(distances) <= TOLERANCE


def _first_loss(node: NodeProcess) -> float:
    return statistics.mean(entry["loss"] for entry in node.events("step")[:3])


def _last_loss(node: NodeProcess) -> float:
    return statistics.mean(entry["loss"] for entry in node.events("step")[-20:])


async def test_a_node_alone_trains_finishes_and_says_how_far_it_is(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=1600")
    assert await node.ended() == 0, node.text()
    steps = node.events("step")
    assert [entry["step"] for entry in steps] == list(range(1, len(steps) + 1))
    assert len(steps) == 200
    assert statistics.mean(e["loss"] for e in steps[-10:]) < statistics.mean(e["loss"] for e in steps[:10]) / 4
    assert set(read_tensors(node.model)) == {"weight", "bias"}
    assert "WARNING" not in node.text()
    said = [line for line in node.text().splitlines() if " n0 " in line]
    assert "node is up at http://127.0.0.1:" in said[0]
    assert f": training is finished; the model is in {node.model}. " in said[-1]
    first, *_, last = (line.partition(" progress: ")[2] for line in said if " progress: " in line)
    assert first.startswith("step ")
    assert last.startswith("step 200 of this node, loss ")
    assert last.endswith("; the run: 1600 of 1600 samples (100%)")


@pytest.mark.guarantee
@pytest.mark.timeout(300)
async def test_two_nodes_train_together_and_write_the_same_model(nodes: Nodes) -> None:
    group = await nodes.start_together("n0", "n1", options=["--epochs=4"])
    await _finish_alike(group)
    for node in group:
        (finished,) = node.events("finished")
        assert finished["members"] == 2


@pytest.mark.slow
async def test_five_nodes_train_together_and_write_the_same_model(nodes: Nodes) -> None:
    names = [f"n{number}" for number in range(5)]
    group = await nodes.start_run(*names, options=["--epochs=1000"], script=["--steps-per-s=50"])
    status = await group[-1].wait_for(
        lambda s: s.steps_total > 200 and s.exchanges_initiated and len(s.members) == 5, "steps and exchanges of five"
    )
    assert [entry.member.name for entry in status.members] == names
    for node in group:
        await node.training()
    await group[0].end_run_soon()
    await _finish_alike(group)
    assert sum(not node.events("joined")[0]["adopted"] for node in group) == 1, "one of them has begun the run"


@pytest.mark.slow
async def test_nodes_that_stay_serve_the_model_when_the_run_is_over_until_they_are_told_to_stop(nodes: Nodes) -> None:
    group = await nodes.start_together("n0", "n1", options=["--epochs=2", "--stay"])
    for node in group:
        await node.wait_for(lambda s: s.self_member.phase is Phase.FINISHED, "the end of the run")
        await node.until(lambda node=node: "until you stop this node" in node.text(), "staying")
    seed = (await group[0].status()).self_member.address
    late = nodes.start("late", "--epochs=2", seeds=[seed])
    assert await late.ended() == 0, late.text()
    (joined,) = late.events("joined")
    assert joined["adopted"]
    assert not late.events("step"), "the run was over"
    for node in group:
        assert node.process.poll() is None, "it did not stay"
        node.signal(signal.SIGTERM)
        assert await node.ended() == 0, node.text()
    first, *others = (read_tensors(node.model)["weight"] for node in (*group, late))
    assert all(relative_distance(first, other) <= TOLERANCE for other in others)


async def test_a_late_joiner_starts_from_the_model_of_the_others(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--epochs=100"])
    await first.until(lambda: len(first.events("step")) > 3, "the founder's first steps")
    await first.until(lambda: _last_loss(first) < _first_loss(first) / 20, "a loss far below the first")
    seed = (await first.status()).self_member.address
    late = nodes.start("late", "--epochs=100", seeds=[seed])
    await late.until(lambda: len(late.events("step")) >= 5, "the late joiner's first steps")
    (joined,) = late.events("joined")
    assert joined["adopted"]
    assert joined["donor"] in ("n0", "n1")
    assert not joined["resumed"]
    early = statistics.mean(entry["loss"] for entry in late.events("step")[:5])
    assert early < _first_loss(first) / 10
    await second.wait_for(lambda s: phase_of(s, "late") is Phase.TRAINING, "n1 seeing it train")


@pytest.mark.slow
async def test_the_last_loss_stays_and_counts_a_node_that_has_finished_and_left(nodes: Nodes) -> None:
    gate = nodes.folder / "all-have-joined"
    script = [*trainer(), f"--start-when={gate}"]
    first = nodes.start("a", "--samples=2000", "--stay", script=script)
    second = nodes.start("b", "--samples=2000", script=script, seeds=[(await first.up()).self_member.address])
    await first.wait_for(lambda s: sum(e.member.phase is Phase.TRAINING for e in s.members) == 2, "both being there")
    gate.touch()
    assert await second.ended() == 0, second.text()
    status = await first.wait_for(lambda status: state_of(status, "b") is MemberState.LEFT, "the other's leaving")
    losses = [entry.report.loss for entry in status.members if entry.report is not None]
    assert len(losses) == 2
    assert to_json(status)["run_loss"] == pytest.approx(sum(filter(None, losses)) / 2)


@pytest.mark.slow
async def test_the_place_follows_who_trains(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--chunk-bytes=65536"], script=["--steps-per-s=20"])
    await first.training()
    await second.training()
    model_buffers = [node.hold_model_buffer(tensors(64), 65536) for node in (first, second)]
    await first.until(lambda: read_place(model_buffers[0].header) == DataParallelRank(0, 2), "the place of the first")
    await second.until(lambda: read_place(model_buffers[1].header) == DataParallelRank(1, 2), "the place of the second")
    first.signal(signal.SIGTERM)
    await second.sees("n0", MemberState.LEFT)
    await second.until(
        lambda: read_place(model_buffers[1].header) == DataParallelRank(0, 1), "the place of the only one"
    )


@pytest.mark.slow
async def test_passive_nodes_start_nothing_while_they_train_and_all_end_with_the_same_model(nodes: Nodes) -> None:
    options = ["--topology=ring", "--pairing=bipartite", "--epochs=1000", f"--tolerance={TOLERANCE}"]
    group = await nodes.start_together(*NAMES, options=options)
    for active in group[::2]:
        status = await active.wait_for(lambda s: s.exchanges_initiated >= ENOUGH, "exchanges started")
        assert status.exchanges_responded == 0
    for passive in group[1::2]:
        status = await passive.wait_for(lambda s: s.exchanges_responded >= ENOUGH, "exchanges answered")
        assert status.exchanges_initiated == 0

    await group[0].end_run_soon()
    await _finish_alike(group)
    for node in group:
        assert node.events("step")
        assert node.events("finished")[0]["members"] == len(NAMES)
        assert "final models" not in node.text()


@pytest.mark.slow
async def test_a_joiner_fetches_from_all_donors_at_once(nodes: Nodes) -> None:
    dim, chunk_bytes = 120_000, 4096
    options = ["--epochs=100000", f"--chunk-bytes={chunk_bytes}", f"--donor-bytes-per-s={1 << 20}"]
    script = [f"--dim={dim}", "--steps-per-s=5", "--lr=0", "--drift=0.01"]
    group = await nodes.start_run("n0", "n1", options=options, script=script)
    seeds = [(await node.training()).self_member.address for node in group]

    joiner = nodes.start("late", *options, script=trainer(*script), seeds=seeds)
    await joiner.training()

    (line,) = re.findall(r"copied the run's model .*chunks_from=\"?([^\"]*?)\"? refetched", joiner.text())
    used = {name: int(count) for name, _, count in (part.partition(":") for part in line.split())}
    assert used.keys() == {"n0", "n1"}
    assert sum(used.values()) == len(Layout.build(tensors(dim), chunk_bytes).chunks)
    assert (await group[0].status()).self_member.phase is Phase.TRAINING
