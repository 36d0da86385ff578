"""What comes after an exchange has been reconciled changes nothing, whatever the timing."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from adpsgd_node.core.exchange.chunk_check import STEADY_EXCHANGES, ChunkCheck, ChunkShape, Guard, Norms
from adpsgd_node.core.exchange.engine import ExchangeEngine, ExchangeHost
from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Chunk,
    Close,
    CodecName,
    Open,
    Outcome,
    Reconcile,
    ReconcileEnd,
    Role,
)
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.quarantine import OffenceKind
from adpsgd_node.core.exchange.rate import PeerRate
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager, Undo
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.sides import Response
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.net.transport import Stream
from adpsgd_node.wire.framing import decode_frame, encode_frame
from support.scripted_stream import ScriptedStream

ADA = NodeId("ada", 1)
BOB = NodeId("bob", 1)
CHUNK_BYTES = 4096
SHAPES = [ChunkShape(1024, Segment.PARAMETERS)] * 2


@pytest.fixture
def model_buffer() -> SharedModelBuffer:
    model_buffer = SharedModelBuffer.create(
        Layout.build([TensorSpec("w", (2048,), "float32", Segment.PARAMETERS)], CHUNK_BYTES)
    )
    model_buffer.live[:] = 1.0
    return model_buffer


def _chunk(index: int, value: float) -> bytes:
    return encode_frame(Chunk(index, 0, np.full(1024, value, np.float32).tobytes()))


class _Host(ExchangeHost[Undo]):
    """A node that has nothing but its model buffer."""

    def __init__(self, model_buffer: SharedModelBuffer) -> None:
        self.averager = ChunkAverager(model_buffer)
        self.engine: ExchangeEngine[Undo] = ExchangeEngine(BOB, RunId("run"), self)

    def is_live(self, peer: NodeId) -> bool:
        return peer == ADA

    def revert(self, key: ExchangeKey, undo: Undo) -> None:
        self.averager.revert(undo.code, undo.chunk, undo.theirs, undo.mine, undo.scale)

    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        raise AssertionError(f"nothing of {peer} is given up here: {end}")

    def reconcile(self, key: ExchangeKey) -> None:
        """Hear that the initiator has applied nothing."""
        reconcile = Reconcile(
            run_id=RunId("run"), initiator=ADA, responder=BOB, exchange_id=key.exchange_id, applied_through=0
        )
        self.engine.reconcile(reconcile)


def _response(
    model_buffer: SharedModelBuffer,
    stream: Stream,
    host: _Host,
    *,
    guard: Guard | None = None,
    clip: float = 0.0,
    rate: PeerRate | None = None,
) -> Response:
    layout = model_buffer.layout
    open_ = Open(
        protocol=PROTOCOL_VERSION,
        run_id=RunId("run"),
        schema=layout.schema,
        initiator=ADA,
        responder=BOB,
        exchange_id=5,
        codec=CodecName.FP32,
        chunk_bytes=layout.chunk_bytes,
        chunk_count=len(layout.chunks),
        step=0,
    )
    pace = ExchangeDeadlines(rate or PeerRate(), 4 * layout.elements, layout.chunk_bytes)
    chunk_check = ChunkCheck(guard or Guard(SHAPES), ADA, clip)
    return Response(stream, open_, 100, host.averager, chunk_check, host.engine, pace=pace)


async def test_chunk_that_comes_after_its_reconcile_is_not_applied(model_buffer: SharedModelBuffer) -> None:
    stream, host = ScriptedStream(), _Host(model_buffer)
    response = _response(model_buffer, stream, host)
    running = asyncio.create_task(response.run(b"accept"))
    stream.received.put_nowait(_chunk(0, 3.0))
    while response.exchange.applied < 1:
        await asyncio.sleep(0)  # lets the others run
    host.reconcile(response.exchange.key)
    assert not model_buffer.received.any()
    stream.received.put_nowait(_chunk(1, 3.0))
    ended = await running
    assert ended.outcome is Outcome.BROKEN
    assert not model_buffer.received.any()


async def test_chunk_that_is_not_finite_is_refused_and_nothing_of_it_is_applied(
    model_buffer: SharedModelBuffer,
) -> None:
    stream, host = ScriptedStream(), _Host(model_buffer)
    values = np.full(1024, 3.0, np.float32)
    values[1000] = np.nan
    stream.received.put_nowait(encode_frame(Chunk(0, 0, values.tobytes())))
    stream.received.put_nowait(None)
    response = _response(model_buffer, stream, host)
    await response.run(b"accept")
    assert not model_buffer.received.any()
    assert response.refused_side is not None
    assert response.refused_side.value == "theirs"
    host.engine.inbound_ended(response.exchange.key)
    assert len(host.engine.journal) == 0, "nothing was applied, so nothing waits to be settled"


async def test_chunk_of_the_wrong_length_breaks_the_exchange_and_changes_nothing(
    model_buffer: SharedModelBuffer,
) -> None:
    stream, host = ScriptedStream(), _Host(model_buffer)
    stream.received.put_nowait(encode_frame(Chunk(0, 0, b"\0" * 8)))
    ended = await _response(model_buffer, stream, host).run(b"accept")
    assert ended.outcome is Outcome.BROKEN
    assert not model_buffer.received.any()


async def test_broken_stream_leaves_its_chunks_to_be_reconciled(model_buffer: SharedModelBuffer) -> None:
    stream, host = ScriptedStream(), _Host(model_buffer)
    response = _response(model_buffer, stream, host)
    stream.received.put_nowait(_chunk(0, 3.0))
    stream.received.put_nowait(None)
    ended = await response.run(b"accept")
    assert ended.outcome is Outcome.BROKEN
    assert host.engine.journal.is_open(response.exchange.key)
    assert model_buffer.received[:1024].tolist() == [1.0] * 1024
    host.reconcile(response.exchange.key)
    assert not model_buffer.received.any()


async def test_chunk_that_is_far_too_large_is_refused_with_its_reason_and_is_an_offence(
    model_buffer: SharedModelBuffer,
) -> None:
    guard = Guard(SHAPES)
    for _ in range(STEADY_EXCHANGES):
        guard.check_norm(ADA, 0, Norms(32.0, 32.0, 0.0))
    stream, host = ScriptedStream(), _Host(model_buffer)
    stream.received.put_nowait(_chunk(0, 100.0))
    response = _response(model_buffer, stream, host, guard=guard)
    running = asyncio.create_task(response.run(b"accept"))
    while len(stream.sent) < 2:
        await asyncio.sleep(0)  # lets the others run
    stream.received.put_nowait(encode_frame(Close(0)))
    await running
    assert not model_buffer.received.any()
    assert decode_frame(stream.sent[-1]) == Abort(AbortReason.NORM_JUMP, 0)
    report = response.report(seconds=1.0, steps_during=0)
    assert report.offence is not None
    assert (report.offence.kind, report.offence.ratio) == (OffenceKind.NORM_JUMP, pytest.approx(100.0))
    assert not report.non_finite


async def test_clipped_chunk_moves_by_what_the_answer_says_and_is_reverted_to_the_bit(
    model_buffer: SharedModelBuffer,
) -> None:
    stream, host = ScriptedStream(), _Host(model_buffer)
    stream.received.put_nowait(_chunk(0, 3.0))
    response = _response(model_buffer, stream, host, clip=0.5)
    running = asyncio.create_task(response.run(b"accept"))
    while len(stream.sent) < 2:
        await asyncio.sleep(0)  # lets the others run
    stream.received.put_nowait(None)
    await running
    answer = decode_frame(stream.sent[-1])
    assert isinstance(answer, Chunk)
    assert answer.scale == 0.25
    assert np.all(model_buffer.received[:1024] == 0.25)
    host.reconcile(response.exchange.key)
    assert not model_buffer.received.any()


async def test_pace_of_a_complete_exchange_is_remembered(model_buffer: SharedModelBuffer) -> None:
    rate = PeerRate()
    unknown = rate.deadlines(8192, 4096)
    stream, host = ScriptedStream(), _Host(model_buffer)
    for message in (_chunk(0, 3.0), _chunk(1, 3.0), encode_frame(Close(2))):
        stream.received.put_nowait(message)
    ended = await _response(model_buffer, stream, host, rate=rate).run(b"accept")
    assert ended.outcome is Outcome.COMPLETE
    known = rate.deadlines(8192, 4096)
    assert known.idle_s < unknown.idle_s
    assert known.whole_s < unknown.whole_s
