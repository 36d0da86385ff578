"""The other side of an exchange may send anything, at any time: that may break the exchange, but never the node."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from adpsgd_node.core.exchange.chunk_check import STEADY_EXCHANGES, ChunkCheck, ChunkShape, Guard, Norms
from adpsgd_node.core.exchange.engine import ExchangeEngine, ExchangeHost
from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Accept,
    Chunk,
    Close,
    CodecName,
    Decline,
    DeclineReason,
    Open,
    Outcome,
    Reconcile,
    ReconcileEnd,
    Role,
)
from adpsgd_node.core.exchange.initiator import InitiatorState
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.quarantine import OffenceKind
from adpsgd_node.core.exchange.rate import UNKNOWN_IDLE_S, PeerRate
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager, Side, Undo
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.sides import Initiation, Response
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.net.transport import Stream
from adpsgd_node.wire.framing import decode_frame, encode_frame
from support.scripted_stream import ScriptedStream
from support.virtual_clock import in_virtual_time

ADA, BOB = NodeId("ada", 1), NodeId("bob", 1)
"""The initiator and the responder."""
CHUNKS = 3
LENGTH = 1024
"""Elements of a chunk."""
SHAPES = [ChunkShape(LENGTH, Segment.PARAMETERS)] * CHUNKS
LAYOUT = Layout.build([TensorSpec("w", (CHUNKS * LENGTH,), "float32", Segment.PARAMETERS)], 4 * LENGTH)
OPEN = Open(
    protocol=PROTOCOL_VERSION,
    run_id=RunId("run"),
    schema=LAYOUT.schema,
    initiator=ADA,
    responder=BOB,
    exchange_id=5,
    codec=CodecName.FP32,
    chunk_bytes=LAYOUT.chunk_bytes,
    chunk_count=CHUNKS,
    step=0,
)


class Host(ExchangeHost[Undo]):
    """A node that has nothing but its model buffer, in which all values are 1."""

    def __init__(self) -> None:
        model_buffer = SharedModelBuffer.create(LAYOUT)
        model_buffer.live[:] = 1.0
        self.received = model_buffer.received
        self.averager = ChunkAverager(model_buffer)
        self.engine: ExchangeEngine[Undo] = ExchangeEngine(BOB, OPEN.run_id, self)
        self.guard, self.rate = Guard(SHAPES), PeerRate()

    def is_live(self, peer: NodeId) -> bool:
        return peer == ADA

    def revert(self, key: ExchangeKey, undo: Undo) -> None:
        self.averager.revert(undo.code, undo.chunk, undo.theirs, undo.mine, undo.scale)

    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        raise AssertionError(f"nothing of {peer} is given up here: {end}")

    def reconcile(self) -> None:
        """Hear that the initiator has applied nothing."""
        self.engine.reconcile(
            Reconcile(run_id=OPEN.run_id, initiator=ADA, responder=BOB, exchange_id=OPEN.exchange_id, applied_through=0)
        )

    def learn_norms(self, peer: NodeId) -> None:
        """Let the guard see chunks of ones for long enough."""
        for index in [*range(CHUNKS)] * STEADY_EXCHANGES:
            assert self.guard.check_norm(peer, index, Norms(32.0, 32.0, 0.0)) is None

    def initiation(self, stream: Stream, clip: float = 0.0) -> Initiation:
        pace = ExchangeDeadlines(self.rate, 4 * LAYOUT.elements, LAYOUT.chunk_bytes)
        return Initiation(stream, OPEN, self.averager, ChunkCheck(self.guard, BOB, clip), window=2, pace=pace)

    def response(self, stream: Stream, clip: float = 0.0) -> Response:
        pace = ExchangeDeadlines(self.rate, 4 * LAYOUT.elements, LAYOUT.chunk_bytes)
        return Response(stream, OPEN, 100, self.averager, ChunkCheck(self.guard, ADA, clip), self.engine, pace=pace)


@pytest.fixture
def host() -> Host:
    return Host()


def chunk(index: int, value: float = 3.0, scale: float = 1.0) -> bytes:
    return encode_frame(Chunk(index, 0, np.full(LENGTH, value, np.float32).tobytes(), scale))


def saying(*messages: bytes | None, **options: int) -> ScriptedStream:
    """Return a stream on which these messages have arrived; None is its end."""
    stream = ScriptedStream(**options)
    for message in messages:
        stream.received.put_nowait(message)
    return stream


def responder(values: dict[int, float], scale: float = 1.0) -> ScriptedStream:
    """Return a stream to a responder whose chunks hold `values` (3.0 where not named)."""

    def answer(message: bytes) -> list[bytes | None]:
        match decode_frame(message):
            case Open():
                return [encode_frame(Accept(0))]
            case Chunk(index=index):
                return [chunk(index, values.get(index, 3.0), scale)]
            case _:
                return [None]

    return ScriptedStream(answer=answer)


@pytest.mark.parametrize("role", Role)
async def test_exchange_averages_every_chunk_and_its_pace_is_remembered(host: Host, role: Role) -> None:
    unknown = host.rate.deadlines(8192, 4096)
    if role is Role.INITIATOR:
        initiation = host.initiation(responder({}))
        ended = await initiation.run()
        assert initiation.distance.relative == pytest.approx(2.0)
    else:
        ended = await host.response(saying(*map(chunk, range(CHUNKS)), encode_frame(Close(CHUNKS)))).run(b"accept")
    assert ended.outcome is Outcome.COMPLETE
    assert np.all(host.received == 1.0)
    known = host.rate.deadlines(8192, 4096)
    assert known.idle_s < unknown.idle_s
    assert known.whole_s < unknown.whole_s


async def test_answer_to_a_chunk_that_was_not_sent_yet_breaks_the_exchange(host: Host) -> None:
    # Open and chunk 0 are sent; chunk 1 waits for the peer's window.
    stream = saying(encode_frame(Accept(0)), chunk(0), chunk(1), sendable=2)
    ended = await host.initiation(stream).run()
    assert ended.outcome is Outcome.BROKEN
    assert ended.applied <= 1


async def test_answer_that_is_not_finite_is_not_applied_and_closes_what_was(host: Host) -> None:
    stream = responder({1: float("nan")})
    initiation = host.initiation(stream)
    ended = await initiation.run()
    assert (ended.outcome, ended.applied) == (Outcome.PARTIAL, 1)
    assert initiation.refused_side is Side.THEIRS
    assert decode_frame(stream.sent[-1]) == Close(1)
    assert host.received[:LENGTH].tolist() == [1.0] * (LENGTH)
    assert not host.received[LENGTH:].any()


@pytest.mark.parametrize("answers", [True, False], ids=["ended by both", "never ended"])
@in_virtual_time
async def test_declined_exchange_ends_its_stream_so_that_the_connection_can_be_used_again(
    host: Host, answers: bool
) -> None:
    stream = saying(encode_frame(Decline(DeclineReason.BUSY, "")))
    if answers:
        stream.received.put_nowait(None)
    ended = await host.initiation(stream).run()
    assert ended.outcome is Outcome.DECLINED
    assert (stream.ended, stream.cancelled) == (True, not answers)


@pytest.mark.parametrize("index", [0, CHUNKS, 2**31])
async def test_abort_with_any_index_ends_in_good_order(host: Host, index: int) -> None:
    stream = saying(encode_frame(Accept(0)), encode_frame(Abort(AbortReason.NON_FINITE_THEIRS, index)))
    initiation = host.initiation(stream)
    running = asyncio.create_task(initiation.run())
    while initiation.exchange.result is None and initiation.exchange.state is not InitiatorState.CLOSING:
        await asyncio.sleep(0)  # lets the others run
    stream.received.put_nowait(None)
    ended = await running
    assert ended.outcome in (Outcome.PARTIAL, Outcome.BROKEN)
    assert not host.received.any()


@in_virtual_time
async def test_responder_that_says_nothing_is_given_up_and_given_twice_the_time_then(host: Host) -> None:
    now, stream = asyncio.get_running_loop().time, ScriptedStream()
    ended = await host.initiation(stream).run()
    first_s = now()
    assert ended.outcome is Outcome.UNREACHABLE
    assert "no data arrived" in ended.cause
    assert stream.cancelled
    assert first_s >= UNKNOWN_IDLE_S
    await host.initiation(ScriptedStream()).run()
    assert now() - first_s == pytest.approx(2 * first_s)


async def test_answer_that_is_far_too_large_is_not_applied_and_is_an_offence(host: Host) -> None:
    stream = responder({2: 300.0})
    host.learn_norms(BOB)
    initiation = host.initiation(stream)
    ended = await initiation.run()
    assert (ended.outcome, ended.applied) == (Outcome.PARTIAL, 2)
    report = initiation.report(seconds=1.0, steps_during=0)
    assert report.offence is not None
    assert (report.offence.kind, report.offence.index) == (OffenceKind.NORM_JUMP, 2)
    assert report.offence.ratio == pytest.approx(300.0)
    assert not report.non_finite
    assert decode_frame(stream.sent[-1]) == Close(2)
    assert not host.received[2 * LENGTH :].any()


@pytest.mark.parametrize(("scale", "outcome"), [(0.25, Outcome.COMPLETE), (0.3, Outcome.BROKEN)])
async def test_scale_that_breaks_the_bound_of_the_initiator_breaks_the_exchange(
    host: Host, scale: float, outcome: Outcome
) -> None:
    """All chunks are 1 here and 3 there: with a bound of one half, a quarter of the difference may move."""
    initiation = host.initiation(responder({}, scale), clip=0.5)
    ended = await initiation.run()
    assert ended.outcome is outcome
    if outcome is Outcome.COMPLETE:
        assert np.all(host.received == 0.25)
    else:
        assert "--clip-exchange" in ended.cause
        assert not host.received.any()


async def test_abort_for_a_norm_jump_is_reported_and_poisons_nobody(host: Host) -> None:
    abort = Abort(AbortReason.NORM_JUMP, 0)

    def answer(message: bytes) -> list[bytes | None]:
        match decode_frame(message):
            case Open():
                return [encode_frame(Accept(0)), encode_frame(abort)]
            case Close():
                return [None]
            case _:
                return []

    initiation = host.initiation(ScriptedStream(answer=answer))
    await initiation.run()
    report = initiation.report(seconds=1.0, steps_during=0)
    assert report.abort == abort
    assert not report.non_finite
    assert initiation.own_fault() is None


async def test_chunk_that_comes_after_its_reconcile_is_not_applied(host: Host) -> None:
    stream = saying(chunk(0))
    response = host.response(stream)
    running = asyncio.create_task(response.run(b"accept"))
    while response.exchange.applied < 1:
        await asyncio.sleep(0)  # lets the others run
    host.reconcile()
    assert not host.received.any()
    stream.received.put_nowait(chunk(1, 3.0))
    ended = await running
    assert ended.outcome is Outcome.BROKEN
    assert not host.received.any()


async def test_chunk_that_is_not_finite_is_refused_and_nothing_of_it_is_applied(host: Host) -> None:
    values = np.full(1024, 3.0, np.float32)
    values[1000] = np.nan
    response = host.response(saying(encode_frame(Chunk(0, 0, values.tobytes())), None))
    await response.run(b"accept")
    assert not host.received.any()
    assert response.refused_side is Side.THEIRS
    host.engine.inbound_ended(response.exchange.key)
    assert len(host.engine.journal) == 0, "nothing was applied, so nothing waits to be settled"


async def test_chunk_of_the_wrong_length_breaks_the_exchange_and_changes_nothing(host: Host) -> None:
    stream = saying(encode_frame(Chunk(0, 0, b"\0" * 8)))
    ended = await host.response(stream).run(b"accept")
    assert ended.outcome is Outcome.BROKEN
    assert not host.received.any()


@pytest.mark.parametrize(("clip", "moved"), [(0.0, 1.0), (0.5, 0.25)])
async def test_chunk_of_a_broken_stream_moves_by_what_the_answer_says_and_is_reverted_to_the_bit(
    host: Host, clip: float, moved: float
) -> None:
    stream = saying(chunk(0))
    response = host.response(stream, clip)
    running = asyncio.create_task(response.run(b"accept"))
    while len(stream.sent) < 2:
        await asyncio.sleep(0)  # lets the others run
    stream.received.put_nowait(None)
    assert (await running).outcome is Outcome.BROKEN
    assert host.engine.journal.is_open(response.exchange.key)
    assert decode_frame(stream.sent[-1]).scale == moved
    assert np.all(host.received[:LENGTH] == moved)
    host.reconcile()
    assert not host.received.any()


async def test_chunk_that_is_far_too_large_is_refused_with_its_reason_and_is_an_offence(host: Host) -> None:
    host.learn_norms(ADA)
    stream = saying(chunk(0, 100.0))
    response = host.response(stream)
    running = asyncio.create_task(response.run(b"accept"))
    while len(stream.sent) < 2:
        await asyncio.sleep(0)  # lets the others run
    stream.received.put_nowait(encode_frame(Close(0)))
    await running
    assert not host.received.any()
    assert decode_frame(stream.sent[-1]) == Abort(AbortReason.NORM_JUMP, 0)
    report = response.report(seconds=1.0, steps_during=0)
    assert report.offence is not None
    assert (report.offence.kind, report.offence.ratio) == (OffenceKind.NORM_JUMP, pytest.approx(100.0))
    assert not report.non_finite
