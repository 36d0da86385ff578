"""Nodes that nobody can dial train with the rest, also through a relay, and while those that they call come and go."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.net.tls.run_key import new_key, write_keys
from adpsgd_node.wire.admin import Status
from support.node_process import NodeProcess, Nodes, relative_distance, trainer

TOLERANCE = 1e-3

SCRIPT = ["--steps-per-s=30", "--lr=0", "--drift=0.01"]
"""With drift every parameter of a trained node differs from those of any earlier time."""
EDGES = ["--topology=custom", "--edges=a:b,b:c", "--epochs=12"]


class Closed:
    """An address that is to be left alone: whoever connects to it is counted."""

    def __init__(self) -> None:
        self.address = ""
        self.connections = 0

    def count(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        writer.close()


@asynccontextmanager
async def closed() -> AsyncIterator[Closed]:
    trap = Closed()
    server = await asyncio.start_server(trap.count, "127.0.0.1", 0)
    trap.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        yield trap


def start_outbound_only(nodes: Nodes, name: str, advertise: str, seed: str, *options: str) -> NodeProcess:
    own = ["--outbound-only", f"--advertise={advertise}", *options]
    return nodes.start(name, *own, seeds=[seed], script=trainer("--steps-per-s=30"))


def neighbors(status: Status) -> set[str]:
    return {entry.member.name for entry in status.members if entry.neighbor}


@pytest.mark.slow
async def test_outbound_only_nodes_train_with_the_rest_and_end_with_the_same_model(nodes: Nodes) -> None:
    async with closed() as trap:
        options = ["--epochs=12"]
        dialable = await nodes.start_run("n0", "n1", options=options, script=["--steps-per-s=30"])
        seed = (await dialable[0].status()).self_member.address
        hidden = [start_outbound_only(nodes, name, trap.address, seed, *options) for name in ("o2", "o3")]
        group = [*dialable, *hidden]
        for node in hidden:
            status = await node.wait_for(lambda s: s.exchanges_initiated > 3, "exchanges that it starts itself")
            assert status.self_member.outbound_only
            assert node.events("joined")[0]["adopted"]
            await node.wait_for(lambda s: neighbors(s) == {"n0", "n1"}, "just the dialable ones beside it")
        seen = await dialable[1].wait_for(lambda s: s.exchanges_responded > 3, "exchanges that they start")
        assert {entry.member.name for entry in seen.members if entry.member.outbound_only} == {"o2", "o3"}

        last = {}
        for node in group:
            last[node.name] = await node.wait_for(lambda s: s.samples_total >= s.samples_target > 0, "the target")
        for node in group:
            assert await node.ended() == 0, node.text()
            assert node.events("finished")[0]["members"] == len(group), node.text()
            assert "final models" not in node.text()
            assert "is now dead" not in node.text()

        models = [read_tensors(node.model)["weight"] for node in group]
        distances = [relative_distance(one, other) for one, other in itertools.combinations(models, 2)]
        assert max(distances) <= TOLERANCE
        assert [last[node.name].exchanges_responded for node in hidden] == [0, 0], "somebody called one of them"
        assert trap.connections == 0, "somebody dialed an outbound-only node"


@pytest.mark.slow
async def test_after_a_stop_of_all_the_run_goes_on_from_the_newer_checkpoint_of_an_outbound_only_node(
    nodes: Nodes,
) -> None:
    options, script = ["--epochs=10000", "--cold-start-timeout=120"], trainer("--steps-per-s=30")
    of_desk, of_laptop = ([*options, f"--output={nodes.folder / name}"] for name in ("desk", "laptop"))
    desk = nodes.start("desk", *of_desk, script=script)
    seed = (await desk.training()).self_member.address
    async with closed() as trap:
        laptop = start_outbound_only(nodes, "laptop", trap.address, seed, *of_laptop)
        await laptop.wait_for(lambda status: status.exchanges_initiated > 0, "an exchange")
        desk.signal(signal.SIGTERM)
        assert await desk.ended() == UNFINISHED_EXIT_CODE, desk.text()
        step = (await laptop.status()).step
        await laptop.wait_for(lambda status: status.step > step + 30, "steps without the desk")
        laptop.signal(signal.SIGTERM)
        assert await laptop.ended() == UNFINISHED_EXIT_CODE, laptop.text()

        desk = nodes.start("desk", *of_desk, script=script)
        laptop = start_outbound_only(nodes, "laptop", trap.address, (await desk.up()).self_member.address, *of_laptop)
        await laptop.says("resuming from a checkpoint")
        await desk.says("this node has copied the run's model")
        assert "resuming from a checkpoint" not in desk.text()
        for node in (desk, laptop):
            await node.wait_for(lambda status: status.step > 10, "steps after the restart")


@pytest.mark.extended
async def test_the_only_callable_node_hands_on_its_last_steps_and_copies_the_model_when_it_returns(
    nodes: Nodes,
) -> None:
    """Its checkpoint is older than the model of the node that has trained on."""
    key = nodes.folder / "run.key"
    write_keys(key, (new_key(),), replace=False)
    options = ["--epochs=100000", f"--key-file={key}"]
    output = f"--output={nodes.folder / 'desk'}"

    desk = nodes.start("desk", *options, output, script=trainer(*SCRIPT))
    address = (await desk.training()).self_member.address
    friend = nodes.start("friend", *options, "--outbound-only", seeds=[address], script=trainer(*SCRIPT))
    await friend.training()
    await desk.wait_for(lambda s: s.exchanges_responded > 0, "an exchange that its peer starts")

    desk.signal(signal.SIGTERM)
    await desk.ended()
    assert "averaged the last training steps of this node into the model of friend" in desk.text(), desk.text()
    left_at = (await friend.sees("desk", MemberState.LEFT)).samples_total
    await friend.wait_for(lambda s: s.samples_total > left_at + 500, "training alone")

    desk = nodes.start("desk", *options, output, f"--listen={address}", script=trainer(*SCRIPT))
    status = await desk.training()
    assert desk.events("joined")[0]["donor"] == "friend", desk.text()
    assert status.samples_total > left_at + 500, "the counters of the run belong to its model"


@pytest.mark.slow
async def test_two_callable_nodes_that_leave_at_one_time_both_hand_on_their_last_steps(nodes: Nodes) -> None:
    script = trainer(*SCRIPT)
    servers = [nodes.start("left", "--epochs=100000", script=script)]
    address = (await servers[0].training()).self_member.address
    servers.append(nodes.start("right", "--epochs=100000", seeds=[address], script=script))
    await servers[1].training()
    friend = nodes.start("friend", "--epochs=100000", "--outbound-only", seeds=[address], script=script)
    await friend.sees("right", MemberState.ALIVE)
    await friend.wait_for(lambda s: s.exchanges_initiated > 0, "an exchange")

    for server in servers:
        server.signal(signal.SIGTERM)
    for server in servers:
        await server.ended()
        assert "averaged the last training steps of this node into the model of friend" in server.text(), server.text()


@pytest.mark.slow
async def test_the_only_callable_node_keeps_its_checkpoint_if_its_peer_went_on_from_an_older_one(nodes: Nodes) -> None:
    options, script = ["--epochs=100000", "--cold-start-timeout=1"], trainer(*SCRIPT)
    outputs = {name: f"--output={nodes.folder / name}" for name in ("desk", "friend")}
    desk = nodes.start("desk", *options, outputs["desk"], script=script)
    address = (await desk.training()).self_member.address
    friend = nodes.start("friend", *options, outputs["friend"], "--outbound-only", seeds=[address], script=script)
    await friend.wait_for(lambda s: s.exchanges_initiated > 0, "an exchange")
    friend.signal(signal.SIGTERM)
    await friend.ended()
    left_at = (await desk.sees("friend", MemberState.LEFT)).samples_total
    await desk.wait_for(lambda s: s.samples_total > left_at + 2000, "training alone")

    gate = nodes.folder / "attach"
    waiting = trainer(*SCRIPT, f"--attach-when={gate}")
    friend = nodes.start("friend", *options, outputs["friend"], "--outbound-only", seeds=[address], script=waiting)
    await friend.sees("desk", MemberState.ALIVE)
    desk.signal(signal.SIGTERM)
    await desk.ended()
    gate.touch()
    assert (await friend.training()).samples_total < left_at + 2000, friend.text()

    patient = [options[0], "--cold-start-timeout=600"]  # until friend calls, which it does ever more rarely
    desk = nodes.start("desk", *patient, outputs["desk"], f"--listen={address}", script=script)
    status = await desk.training()
    assert "the model of friend has seen fewer samples" in desk.text(), desk.text()
    assert status.samples_total > left_at + 2000


@pytest.mark.slow
async def test_two_outbound_only_nodes_agree_over_an_edge_that_needs_the_relay(nodes: Nodes) -> None:
    """Only the relayed edge connects a with the others."""
    key = nodes.folder / "run.key"
    write_keys(key, (new_key(),), replace=False)
    options = [*EDGES, f"--key-file={key}"]
    c = nodes.start("c", *options, script=trainer("--steps-per-s=30"))
    seeds = [(await c.up()).self_member.address]
    a, b = (
        nodes.start(name, *options, "--outbound-only", seeds=seeds, script=trainer("--steps-per-s=30"))
        for name in ("a", "b")
    )
    # Until b trains, a has no neighbor by its edges, and may exchange with c.
    first = await a.wait_for(lambda s: [one.member.name for one in s.members if one.neighbor] == ["b"], "its edge")
    least = first.exchanges_initiated + first.exchanges_responded + 3
    status = await a.wait_for(lambda s: s.exchanges_initiated + s.exchanges_responded > least, "exchanges with b")
    assert {entry.member.name for entry in status.members if entry.neighbor} == {"b"}
    group = [a, b, c]
    for node in group:
        assert await node.ended() == 0, node.text()
        assert node.events("finished")[0]["members"] == len(group), node.text()
        assert "never average" not in node.text()
    models = [read_tensors(node.model)["weight"] for node in group]
    distances = [relative_distance(one, other) for one, other in itertools.combinations(models, 2)]
    assert max(distances) <= TOLERANCE
