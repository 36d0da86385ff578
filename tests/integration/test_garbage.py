"""Peers that speak garbage: the node refuses it, counts it, says so once, and trains on."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Iterator

import grpc
import numpy as np
import pytest
from fuzz.flood import GROWTH, flood_a_run

from adpsgd_node.core.agreement.message import Report
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.exchange.frame import Accept, Chunk, Close, CodecName, Frame, Open, Reconcile
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.packet import JoinRequest, Packet
from adpsgd_node.daemon.control.admin import request_target
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import Layout
from adpsgd_node.net.transport import Method, StreamMethod
from adpsgd_node.wire.agreement import KeptRequest, PassReport, encode_kept_request, encode_report
from adpsgd_node.wire.chunk import encode_chunk
from adpsgd_node.wire.commands import TargetChange
from adpsgd_node.wire.framing import decode_frame, encode_frame, encode_reconcile
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES
from adpsgd_node.wire.membership import encode_join_request, encode_packet
from adpsgd_node.wire.model import FetchRequest, OfferRequest, encode_fetch, encode_offer_request
from adpsgd_node.wire.snapshot import SnapshotRequest, encode_snapshot
from support.closed_port import closed_address
from support.http_page import metrics, page
from support.node_process import PATIENCE_S, POLL_EVERY_S, NodeProcess, Nodes
from support.numpy_trainer import tensors
from support.patience import patiently
from support.raw_client import RawClient, mutations, stranger

pytestmark = pytest.mark.extended


RUN = RunId("test")
WHO = NodeId("a-stranger", 1)
NOWHERE = closed_address()
CHUNK_BYTES = 1 << 20
LAYOUT = Layout.build(tensors(64), CHUNK_BYTES)
REFUSED = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.RESOURCE_EXHAUSTED)


async def _send_what_is_almost_right(peer: RawClient, node: NodeId) -> None:
    rng = random.Random(2)
    for method, message in _calls(node).items():
        for request in mutations(message, 60, rng):
            assert await peer.call(method, request) is not grpc.StatusCode.INTERNAL, (method, request)
    openings = {
        StreamMethod.EXCHANGE: encode_frame(_open(node, 1)),
        StreamMethod.FETCH: encode_fetch(FetchRequest(PROTOCOL_VERSION, RUN, LAYOUT.schema)),
        StreamMethod.SNAPSHOT: encode_snapshot(_snapshot()),
    }
    for stream, opening in openings.items():
        for message in mutations(opening, 30, rng):
            code, _ = await peer.converse(stream, [message])
            assert code is not grpc.StatusCode.INTERNAL, (stream, message)


async def _bad_exchange(peer: RawClient, node: NodeId, ids: Iterator[int], message: bytes) -> list[Frame]:
    """Open an exchange, until it is accepted, and then send `message`; returns the answers."""
    async with patiently(PATIENCE_S):
        while True:
            opening = encode_frame(_open(node, next(ids)))
            _, raw = await peer.converse(StreamMethod.EXCHANGE, [opening, message])
            answers = [decode_frame(answer) for answer in raw]
            if answers and isinstance(answers[0], Accept):
                return answers
            await asyncio.sleep(POLL_EVERY_S)  # the node is busy with another exchange


async def _unharmed(first: NodeProcess, second: NodeProcess) -> None:
    """Both nodes go on together, and neither has anything to complain about but the stranger."""
    status = await first.status()
    assert await page(status.http_address, "/healthz") == "ok\n"
    for node in (first, second):
        before = await node.training()
        await node.wait_for(
            lambda s, before=before: s.step > before.step and s.exchanges_initiated > before.exchanges_initiated + 3,
            "steps and exchanges",
        )
        assert not (await node.status()).problem
        assert "Traceback" not in node.text(), node.text()
        assert len(node.text().splitlines()) < 60, "a stranger can flood the log"


def _calls(node: NodeId) -> dict[Method, bytes]:
    """Return one valid request of each kind."""
    source = Member(WHO, NOWHERE, 0, MemberState.ALIVE, Phase.IDLE)
    packet = Packet(protocol=PROTOCOL_VERSION, run_id=RUN, source=source, updates=(), progress=(), body=None)
    join = JoinRequest(protocol=PROTOCOL_VERSION, run_id=RUN, source=source, progress=())
    reconcile = Reconcile(run_id=RUN, initiator=WHO, responder=node, exchange_id=1, applied_through=0)
    offer = OfferRequest(
        protocol=PROTOCOL_VERSION, run_id=RUN, schema=LAYOUT.schema, source=WHO, terms=TrainingTerms("ad-psgd")
    )
    return {
        Method.DELIVER: encode_packet(packet),
        Method.JOIN: encode_join_request(join),
        Method.SETTLE: encode_reconcile(reconcile),
        Method.OFFER: encode_offer_request(offer),
        Method.KEPT: encode_kept_request(KeptRequest(RUN, WHO, bytes(32))),
        Method.REPORT: encode_report(PassReport(RUN, Report(source=WHO, sequence=1, round=1, has_arrived=True))),
    }


def _snapshot() -> SnapshotRequest:
    return SnapshotRequest(
        protocol=PROTOCOL_VERSION, run_id=RUN, schema=LAYOUT.schema, source=WHO, hold_ms=1000, keep_ms=1000
    )


def _open(node: NodeId, exchange_id: int) -> Open:
    return Open(
        protocol=PROTOCOL_VERSION,
        run_id=RUN,
        schema=LAYOUT.schema,
        initiator=WHO,
        responder=node,
        exchange_id=exchange_id,
        codec=CodecName.FP32,
        chunk_bytes=CHUNK_BYTES,
        chunk_count=len(LAYOUT.chunks),
        step=0,
    )


def _rejected(values: dict[str, float], reason: str) -> float:
    return values[f'adpsgd_rejected_packets_total{{reason="{reason}"}}']


@pytest.mark.slow
async def test_noise_and_messages_that_are_almost_right_are_refused_and_counted(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--epochs=1000"])
    status = await first.training()
    rng = random.Random(1)
    async with stranger(status.self_member.address) as peer:
        for noise in (
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            rng.randbytes(100_000),
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0",
        ):
            await peer.send_raw(noise)
        silent = asyncio.create_task(peer.open_silently(StreamMethod.EXCHANGE))
        for size in (1, 100, 10_000, 1 << 20, MAX_MESSAGE_BYTES + 1):
            for method in Method:
                assert await peer.call(method, rng.randbytes(size)) in REFUSED, (method, size)
            for stream in StreamMethod:
                code, _ = await peer.converse(stream, [rng.randbytes(size)])
                assert code in REFUSED, (stream, size)
        await _send_what_is_almost_right(peer, status.self_member.id)  # while the silent one runs out of time
        assert await silent is grpc.StatusCode.ABORTED
    values = await metrics(status.http_address)
    assert _rejected(values, "malformed") >= 3 * len(Method)
    assert _rejected(values, "oversize") >= 1
    assert f"could not read a message from 127.0.0.1 to {status.self_member.address}" in first.text()
    await _unharmed(first, second)
    await request_target(first.socket, TargetChange(samples=1), PATIENCE_S)
    for node in (first, second):
        assert await node.ended() == 0, node.text()
        assert node.events("finished")[0]["members"] == 2


async def test_an_exchange_that_goes_wrong_after_its_opening_leaves_nothing_behind(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--epochs=1000"])
    status = await first.training()
    chunk = np.full(LAYOUT.elements, np.nan, np.float32)
    wrong = [
        b"garbage",
        encode_chunk(0, 0, chunk[:-1]).message,
        encode_chunk(7, 0, chunk).message,
        encode_chunk(0, 5, chunk).message,
        encode_frame(Close(3)),
        encode_frame(Accept(0)),
        encode_frame(_open(status.self_member.id, 99)),
        encode_chunk(0, 0, chunk).message,  # last: who sends what is not finite is left alone from then on
    ]
    ids = itertools.count(100)
    async with stranger(status.self_member.address) as peer:
        for message in wrong:
            answers = await _bad_exchange(peer, status.self_member.id, ids, message)
            assert not any(isinstance(answer, Chunk) for answer in answers), message
    values = await metrics(status.http_address)
    assert values['adpsgd_exchanges_total{outcome="broken",role="responder"}'] >= len(wrong)
    await first.wait_for(lambda s: s.unsettled == 0, "no unsettled exchange")
    await _unharmed(first, second)


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_node_does_not_mind_wrong_messages(nodes: Nodes) -> None:
    """A quick part of `make fuzz`."""
    outcome = await flood_a_run(nodes, 10_000, seed=1)
    print(outcome)
    assert outcome.memory_grew < GROWTH
    assert outcome.steps > 0
    assert set(outcome.codes) >= {"OK", "INVALID_ARGUMENT"}
