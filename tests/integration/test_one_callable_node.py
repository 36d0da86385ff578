"""The only node that others can call leaves and comes back while its peers, which only call, train on."""

from __future__ import annotations

import signal

import pytest

from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.net.tls.run_key import new_key, write_keys
from support.node_process import Nodes, trainer

pytestmark = pytest.mark.extended

SCRIPT = ["--steps-per-s=30", "--lr=0", "--drift=0.01"]
"""With drift every parameter of a trained node differs from those of any earlier time."""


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
