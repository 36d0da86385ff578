"""What the parts of a node learn from its phase and from its script."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.hosting.trainer_host import TrainerHost
from adpsgd_node.errors import TrainerError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.wire.relay import RelayRequest, decode_relay_ticket, encode_relay_request
from adpsgd_node.wire.trainer import Attach, Ready
from support.checkpoints import SPECS
from support.status_bench import Bench


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Any]:
    node = Bench(tmp_path, Credentials()).node
    yield node
    await node.tasks.cancel()


async def test_a_leaving_node_can_call_those_that_wait_here_even_if_callable_ones_still_train(
    node, monkeypatch
) -> None:
    """The others may leave, too."""
    others = [Member(NodeId(n, 1), Address(f"{n}:1"), 0, MemberState.ALIVE, Phase.TRAINING) for n in ("a", "b")]
    monkeypatch.setattr(node.session.membership.swim, "live", lambda: others)
    node.enter(Phase.DRAINING)
    waiting = asyncio.create_task(node.session.relay.wait(encode_relay_request(RelayRequest(node.run_id, "home"))))
    await asyncio.sleep(0)  # until it waits
    stream, ticket = node.session.relay.call_from_here("n0", "home")
    assert decode_relay_ticket(await waiting) == ticket
    stream.cancel()


async def test_exchanges_and_checkpoints_know_from_the_phase_that_the_node_leaves(node) -> None:
    engine, writer = node.session.engine, node.checkpointing._writer
    assert (engine.stopping, writer.leaving) == (False, False)
    node.enter(Phase.DRAINING)
    assert (engine.stopping, writer.leaving) == (True, True)
    node.training.awaiting_agreement = True
    assert not writer.leaving, "the finished run may still be saved"


async def test_script_that_copies_its_model_before_the_first_step_then_counts_as_up_and_stepping(node) -> None:
    callbacks = TrainerHost(node).link_host()
    assert b"adpsgd_trainer_up 0" in node.metrics.render()
    model_buffer, _ = callbacks.attach(Attach(pid=os.getpid(), tensors=SPECS, staged=True))
    assert b"adpsgd_trainer_up 1" in node.metrics.render(), "also if the script has started its daemon"
    node.link = SimpleNamespace(pid=os.getpid())
    node.enter(Phase.TRAINING)
    gossip = node.session.gossip

    callbacks.stepped()  # the script has copied the model
    model_buffer.header.trainer_state = TrainerState.STEPPING
    model_buffer.header.step = 1
    callbacks.stepped()
    assert not gossip.resting

    model_buffer.header.trainer_state = TrainerState.NONE
    callbacks.stepped()
    assert gossip.resting


async def test_options_of_join_reach_the_node_as_the_script_has_sent_them(node) -> None:
    node.fatal_error = TrainerError("the node ends, so it looks for no model")
    ready = Ready(compared={"mask": b"12345678"}, adopt_frozen=True)
    assert await TrainerHost(node).link_host().prepare(ready) is None
    assert node.training.ready == ready
    assert node.training.initial_digests == FrozenDigests(ready.compared)


async def test_a_node_on_probation_holds_its_model_back_from_joining_nodes(node) -> None:
    node.session.renewal.on_probation = True
    assert node._offered_model().held
    node.session.renewal.end_probation()
    assert not node._offered_model().held
