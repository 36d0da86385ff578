from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.wire.relay import RelayRequest, decode_relay_ticket, encode_relay_request
from support.status_bench import Bench


async def test_a_leaving_node_can_call_those_that_wait_here_even_if_others_that_can_be_called_still_train(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others may leave, too."""
    node = Bench(tmp_path, Credentials()).node
    others = [Member(NodeId(n, 1), Address(f"{n}:1"), 0, MemberState.ALIVE, Phase.TRAINING) for n in ("a", "b")]
    monkeypatch.setattr(node.session.membership.swim, "live", lambda: others)
    node.enter(Phase.DRAINING)
    relay = node.session.relay
    request = encode_relay_request(RelayRequest(node.run_id, "home"))
    waiting = asyncio.create_task(relay.wait(request))
    await asyncio.sleep(0)  # until it waits
    stream, ticket = relay.call_from_here("n0", "home")
    assert decode_relay_ticket(await waiting) == ticket
    stream.cancel()
    await node.tasks.cancel()


async def test_exchanges_and_checkpoints_know_from_the_phase_that_the_node_leaves(tmp_path: Path) -> None:
    node = Bench(tmp_path, Credentials()).node
    engine, writer = node.session.engine, node.checkpointing._writer
    assert (engine.stopping, writer.leaving) == (False, False)
    node.enter(Phase.DRAINING)
    assert (engine.stopping, writer.leaving) == (True, True)
    node.training.awaiting_agreement = True
    assert not writer.leaving, "the finished run may still be saved"
    await node.tasks.cancel()
