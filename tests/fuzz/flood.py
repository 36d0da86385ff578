"""Send a node more damaged, misplaced and oversized messages than it can like, and see that it does not mind."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import grpc
import grpc.aio
from fuzz.messages import Known, damaged, random_message
from google.protobuf.message import Message

from adpsgd_node.ids import PROTOCOL_VERSION
from adpsgd_node.net.transport import Method, StreamMethod
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES
from adpsgd_node.wire.v1 import agreement_pb2, exchange_pb2, export_pb2, membership_pb2, model_pb2, server_pb2
from support.node_process import NodeProcess, Nodes

__all__ = ["Outcome", "flood_a_run"]

CALLERS = 24
WARM_UP = 0.1
"""Part of the messages after which memory is looked at first: by then all code has run once."""
LIMIT_S = 10.0
LOOKS, POLL_S = 10, 0.2
MOST_LOOKS = 150
"""On a busy machine calls that are under way take their time to end."""
GROWTH = 0.1
"""Of memory, that is no fault."""
HUGE = 0.0002
"""Part of the messages that are as large as a message can be, or larger."""
REQUESTS: dict[Method, type[Message]] = {
    Method.DELIVER: membership_pb2.Packet,
    Method.JOIN: membership_pb2.JoinRequest,
    Method.SETTLE: exchange_pb2.SettleRequest,
    Method.OFFER: model_pb2.OfferRequest,
    Method.WORLD: model_pb2.WorldRequest,
    Method.KEPT: agreement_pb2.KeptRequest,
    Method.REPORT: agreement_pb2.PassReport,
}
FRAMES: dict[StreamMethod, type[Message]] = {
    StreamMethod.EXCHANGE: exchange_pb2.ExchangeFrame,
    StreamMethod.FETCH: model_pb2.FetchFrame,
    StreamMethod.UPDATE: server_pb2.UpdateFrame,
    StreamMethod.SNAPSHOT: export_pb2.SnapshotFrame,
    StreamMethod.AVERAGE: agreement_pb2.AverageFrame,
}
MEMBERSHIP = (Method.DELIVER, Method.JOIN)
"""What a member says there is believed: as one of the run a stranger could end it, which is no fault of a parser."""


@dataclass(frozen=True, slots=True)
class Outcome:
    messages: int
    codes: dict[str, int]
    """How many calls ended with each status."""
    memory_grew: float
    """Of the daemon, relative to what it had after the warm-up."""
    steps: int
    """That the run made meanwhile."""


async def flood_a_run(nodes: Nodes, messages: int, seed: int) -> Outcome:
    """Have two nodes train, and send one of them all kinds of messages. Raises `AssertionError` when it minds."""
    first, second = await nodes.start_run("n0", "n1", options=["--samples=1000000000000"])
    status = await first.training()
    own = status.self_member
    known = {"protocol": PROTOCOL_VERSION, "run_id": "test", "responder": own.name, "responder_boot": own.id.boot}
    codes: Counter[str] = Counter()
    warm = int(messages * WARM_UP)
    await _flood(own.address, warm, seed, known, codes)
    memory, steps = await _resident(first), (await first.status()).step
    await _flood(own.address, messages - warm, seed + 1, known, codes)
    grew = await _resident(first, memory * (1 + GROWTH)) / memory - 1
    after = await first.wait_for(lambda s: s.unsettled == 0 and not s.problem, "rest")
    await _trains_on(first, second)
    return Outcome(messages, dict(codes), grew, after.step - steps)


async def _flood(address: str, messages: int, seed: int, known: Known, codes: Counter[str]) -> None:
    left = [messages]
    async with asyncio.TaskGroup() as group:
        for caller in range(CALLERS):
            group.create_task(_call_on(address, left, random.Random(f"{seed}/{caller}"), known, codes))


async def _call_on(address: str, left: list[int], rng: random.Random, known: Known, codes: Counter[str]) -> None:
    options = [("grpc.max_send_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        while left[0] > 0:
            if rng.random() < 0.5:
                method = rng.choice(list(REQUESTS))
                left[0] -= 1
                request = _message(REQUESTS[method], rng, known | ({"run_id": "other"} if method in MEMBERSHIP else {}))
                code = await _one(channel, method, request)
            else:
                stream = rng.choice(list(FRAMES))
                frames = [_message(FRAMES[stream], rng, known) for _ in range(rng.randint(1, 20))]
                left[0] -= len(frames)
                code = await _several(channel, stream, frames)
            codes[code.name] += 1


def _message(kind: type[Message], rng: random.Random, known: Known) -> bytes:
    if rng.random() < HUGE:
        return rng.randbytes(rng.choice((MAX_MESSAGE_BYTES, MAX_MESSAGE_BYTES + 1)))
    return damaged(random_message(kind, rng, known).SerializeToString(), rng)


async def _one(channel: grpc.aio.Channel, method: Method, request: bytes) -> grpc.StatusCode:
    try:
        await channel.unary_unary(method.value)(request, timeout=LIMIT_S)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


async def _several(channel: grpc.aio.Channel, method: StreamMethod, frames: list[bytes]) -> grpc.StatusCode:
    """Send frames without waiting for answers, as no peer of ours would, and hang up."""
    call = channel.stream_stream(method.value)(timeout=LIMIT_S)
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError):  # it hung up
        for frame in frames:
            await call.write(frame)
        await call.done_writing()
        while await call.read() is not grpc.aio.EOF:
            pass
    return await call.code()


async def _resident(node: NodeProcess, enough: float = math.inf) -> int:
    """Return the least of several looks, in pages: what calls that are under way take goes with them.

    There are more looks while all have shown more than `enough`.
    """
    looks: list[int] = []
    while len(looks) < LOOKS or (min(looks) > enough and len(looks) < MOST_LOOKS):
        looks.append(_pages(node.pid))
        await asyncio.sleep(POLL_S)  # between two looks
    return min(looks)


def _pages(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1])


async def _trains_on(*nodes: NodeProcess) -> None:
    for node in nodes:
        before = await node.status()
        await node.wait_for(
            lambda s, before=before: s.step > before.step and s.exchanges_initiated > before.exchanges_initiated + 3,
            "steps and exchanges",
        )
        assert "Traceback" not in node.text(), node.text()
