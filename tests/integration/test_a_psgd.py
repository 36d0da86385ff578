"""Nodes of real processes train with parameter servers, by A-PSGD."""

from __future__ import annotations

import itertools
import os
import signal
import statistics

import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.control.admin import request_target
from adpsgd_node.errors import JoinError, PeerLostError, RunMismatchError
from adpsgd_node.wire.commands import TargetChange
from support.node_process import NodeProcess, Nodes, relative_distance

pytestmark = pytest.mark.extended

TOLERANCE = 1e-3


def options(servers: str, *more: str) -> list[str]:
    return ["--algorithm=a-psgd", f"--servers={servers}", "--chunk-bytes=4096", *more]


def steps_of(node: NodeProcess) -> int:
    return len(node.events("step"))


async def further(node: NodeProcess, what: str) -> None:
    before = steps_of(node)
    await node.until(lambda: steps_of(node) > before + 10, what)


async def test_all_nodes_learn_and_end_with_the_same_model_and_none_waits_for_a_slow_one(nodes: Nodes) -> None:
    scripts = {name: ["--dim=2048", "--lr=0.003", "--momentum=0.5"] for name in ("n0", "n1", "n2")}
    scripts["n2"].append("--steps-per-s=5")
    group = await nodes.start_together("n0", "n1", "n2", options=options("n0,n1", "--epochs=10000"), scripts=scripts)
    await group[2].until(lambda: steps_of(group[2]) > 0, "a step of the slow node")
    slow_script = (await group[2].status()).trainer_pid
    os.kill(slow_script, signal.SIGSTOP)
    for node in group[:2] * 10:
        await further(node, "steps while the slow node makes none")
    os.kill(slow_script, signal.SIGCONT)
    await further(group[2], "steps of the slow node")
    await request_target(group[0].socket, TargetChange(epochs=6), 10)
    for node in group:
        assert await node.ended() == 0, node.text()
        assert "WARNING" not in node.text()
    models = [read_tensors(node.model)["weight"] for node in group]
    assert max(relative_distance(one, other) for one, other in itertools.combinations(models, 2)) <= TOLERANCE
    # The loss of a single batch scatters by more than a factor of two.
    begun = statistics.mean(event["loss"] for node in group[:2] for event in node.events("step")[:10])
    ended = statistics.median(event["loss"] for event in group[2].events("step")[-9:])
    assert ended < begun / 2, "the slow node has the others' parameters"


@pytest.mark.slow
async def test_workers_may_be_lost_come_back_and_leave_but_a_server_that_leaves_ends_the_run(nodes: Nodes) -> None:
    given = options("n0", "--epochs=10000")
    server, worker, lost = await nodes.start_together("n0", "n1", "n2", options=given)
    seeds = [(await server.status()).self_member.address]
    other = nodes.start("n3", *options("n0,n3", "--epochs=10000"), seeds=seeds)
    assert await other.ended() == RunMismatchError.exit_code, other.text()
    assert "--servers n0, n3 has --algorithm a-psgd --servers n0,n3" in other.last_error()

    lost.signal(signal.SIGKILL)
    await lost.ended()
    for node in (server, worker):
        await further(node, "steps while nobody knows")
        await node.sees("n2", MemberState.DEAD)
        await further(node, "steps without the lost one")

    back = nodes.start("n2", *given, seeds=seeds)
    await back.training()
    await further(back, "steps of the one that is back")
    back.signal(signal.SIGTERM)
    assert await back.ended() == UNFINISHED_EXIT_CODE, back.text()
    for node in (server, worker):
        await further(node, "steps without the one that left")

    server.signal(signal.SIGTERM)
    assert await server.ended() == UNFINISHED_EXIT_CODE, server.text()
    assert await worker.ended() == PeerLostError.exit_code, worker.text()
    assert "n0" in worker.last_error()


@pytest.mark.slow
async def test_without_a_server_all_end_and_say_which_is_lost(nodes: Nodes) -> None:
    group = await nodes.start_together("n0", "n1", "n2", options=options("n0,n1", "--epochs=10000"))
    for node in group:
        await further(node, "steps with all")
    group[1].signal(signal.SIGKILL)
    for node in (group[0], group[2]):
        assert await node.ended() == PeerLostError.exit_code, node.text()
        assert "n1" in node.last_error()
        assert "lost" in node.last_error()
        assert "because of a bug" not in node.text()


@pytest.mark.slow
async def test_a_server_that_is_started_again_has_not_what_was_pulled_from_it(nodes: Nodes) -> None:
    given = options("n0", "--epochs=10000")
    server, worker = await nodes.start_together("n0", "n1", options=given)
    await further(worker, "steps with the server")
    address = (await worker.status()).self_member.address
    server.signal(signal.SIGKILL)
    await server.ended()
    nodes.start("n0", *given, seeds=[address])
    assert await worker.ended() == PeerLostError.exit_code, worker.text()
    assert "n0" in worker.last_error()


@pytest.mark.slow
async def test_a_script_that_is_started_again_goes_on_with_what_it_had_pulled(nodes: Nodes) -> None:
    crash = {"n1": ["--crash-at=20"], "n0": ["--crash-at=30"]}
    group = await nodes.start_together("n0", "n1", options=options("n0", "--epochs=3"), scripts=crash)
    for node in group:
        assert await node.ended() == 0, node.text()
        assert len(node.events("joined")) == 2
        assert node.events("joined")[1]["resumed"]
        losses = [event["loss"] for event in node.events("step")]
        assert losses[-1] < losses[0] / 10


@pytest.mark.slow
async def test_servers_that_do_not_come_are_waited_for_so_long(nodes: Nodes) -> None:
    node = nodes.start("n0", *options("n9", "--epochs=1", "--join-timeout=2"))
    assert await node.ended() == JoinError.exit_code, node.text()
    assert "parameter servers did not join the run within 2 s: n9" in node.last_error()


@pytest.mark.slow
async def test_one_node_serves_itself(nodes: Nodes) -> None:
    node = nodes.start("n0", *options("n0", "--epochs=1"))
    assert await node.ended() == 0, node.text()
    losses = [event["loss"] for event in node.events("step")]
    assert losses[-1] < losses[0]


@pytest.mark.slow
async def test_parameters_that_are_not_finite_reach_no_server(nodes: Nodes) -> None:
    ruined = {"n1": ["--ruin-at=20"]}
    group = await nodes.start_together(
        "n0", "n1", options=options("n0", "--epochs=3", "--poison-timeout=3"), scripts=ruined
    )
    assert await group[0].ended() == 0, group[0].text()
    assert all(event["loss"] < 1e3 for event in group[0].events("step"))
    assert "NaN or infinite" in group[1].text()
