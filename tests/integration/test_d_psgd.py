"""Nodes of real processes train in rounds, by D-PSGD."""

from __future__ import annotations

import itertools
import signal

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.core.topology import topology_named
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.graphs import metropolis_weights
from support.node_process import NodeProcess, Nodes, relative_distance
from support.numpy_trainer import drift, initial

pytestmark = pytest.mark.extended

TOLERANCE = 1e-3
ROUNDS = "--algorithm=d-psgd"
EDGES = "a:b,b:c,b:d,c:d"
"""Degrees of 1, 3, 2 and 2."""
DIM = 64
DRIFT = 1.0
STEPS = 12


def steps_of(node: NodeProcess) -> int:
    return len(node.events("step"))


async def test_parameters_after_some_rounds_are_those_of_the_formula(nodes: Nodes) -> None:
    names = ("a", "b", "c", "d")
    last = STEPS + 3  # a node that has ended and agrees with the others is no part of the formula
    known = ["--lr=0", f"--drift={DRIFT}", f"--dim={DIM}", f"--max-steps={last}", f"--keep-at={STEPS}"]
    options = [ROUNDS, "--topology=custom", f"--edges={EDGES}", "--chunk-bytes=4096"]
    group = await nodes.start_together(*names, options=options, scripts=dict.fromkeys(names, known))
    for node in group:
        assert await node.ended() == 0, node.text()

    topology = topology_named("custom", EDGES)
    mixing = np.array(
        [[metropolis_weights(topology, names, own).get(other, 0.0) for other in names] for own in names], np.float64
    )
    start = initial(DIM).astype(np.float64)
    parameters = np.stack([start] * len(names))
    for step in range(1, STEPS + 1):
        moves = np.stack([drift(name, step, len(start), DRIFT) for name in names])
        parameters = (parameters if step == 1 else mixing @ parameters) + moves
    kept = np.stack([np.load(f"{node.folder / 'script.jsonl'}.kept.npy") for node in group])
    np.testing.assert_allclose(kept, parameters, rtol=1e-4, atol=1e-4)
    alone = np.stack([start + sum(drift(n, s, len(start), DRIFT) for s in range(1, STEPS + 1)) for n in names])
    assert relative_distance(kept, alone) > 0.1, "nothing was mixed"


@pytest.mark.slow
async def test_nodes_in_rounds_go_at_the_pace_of_the_slowest_and_end_with_the_same_model(nodes: Nodes) -> None:
    slow = {"n2": ["--steps-per-s=20"]}
    group = await nodes.start_together("n0", "n1", "n2", options=[ROUNDS, "--epochs=2"], scripts=slow)
    for node in group:
        assert await node.ended() == 0, node.text()
        assert node.events("finished")[0]["members"] == 3
    counts = [steps_of(node) for node in group]
    assert max(counts) - min(counts) <= 2, counts
    models = [read_tensors(node.model)["weight"] for node in group]
    assert max(relative_distance(one, other) for one, other in itertools.combinations(models, 2)) <= TOLERANCE


async def further(*group: NodeProcess) -> None:
    for node in group:
        before = steps_of(node)
        await node.until(lambda node=node, before=before: steps_of(node) > before + 10, "further rounds")


@pytest.mark.slow
async def test_rounds_go_on_when_a_node_is_found_dead_when_it_is_back_and_when_one_leaves(nodes: Nodes) -> None:
    options = [ROUNDS, "--epochs=10000"]
    first, second, lost = await nodes.start_together("n0", "n1", "n2", options=options)
    await further(first)

    lost.signal(signal.SIGKILL)
    await lost.ended()
    for node in (first, second):
        await node.sees("n2", MemberState.DEAD)
        await further(node)

    back = nodes.start("n2", *options, seeds=[(await first.status()).self_member.address])
    await back.training()
    await further(back, first, second, back)

    second.signal(signal.SIGTERM)
    assert await second.ended() == UNFINISHED_EXIT_CODE, second.text()
    await further(first, back)
    assert "n1 is now dead" not in first.text() + back.text()


@pytest.mark.slow
async def test_a_script_that_is_started_again_goes_on_with_the_round_it_left(nodes: Nodes) -> None:
    crash = {"n1": ["--crash-at=20"]}
    group = await nodes.start_together("n0", "n1", options=[ROUNDS, "--epochs=1"], scripts=crash)
    for node in group:
        assert await node.ended() == 0, node.text()
    assert len(group[1].events("joined")) == 2
    assert group[1].events("joined")[1]["resumed"]


@pytest.mark.slow
async def test_nobody_waits_for_the_steps_of_a_script_that_has_let_go_of_its_node(nodes: Nodes) -> None:
    options = [ROUNDS, "--epochs=10000"]
    first, _ = await nodes.start_together("n0", "n1", options=options, scripts={"n1": ["--let-go-at=20"]})

    await first.until(lambda: steps_of(first) > 400, "steps without those of the other")
