"""A peer written from `proto/` and docs/internals/protocol.md alone joins, takes the model, exchanges and leaves.

It uses nothing of the program but the generated messages, as a program in another language would.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
import zlib
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import numpy as np
import numpy.typing as npt

from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.wire.v1 import exchange_pb2, membership_pb2, model_pb2
from support.node_process import Nodes, trainer
from support.patience import on_clock

RUN = "test"
TENSORS = (("weight", 2048), ("bias", 1))
"""As the other node's script has them: float32 parameters of one dimension."""
MINE = 0.5
"""What this peer has learnt, in each element."""


def schema() -> bytes:
    digest = hashlib.sha256(b"adpsgd-schema-1\0")
    for name, length in TENSORS:
        digest.update(f"{name}\0{length}\0float32\0".encode() + b"1\0")
    return digest.digest()


class ForeignPeer:
    """Calls one node; nobody can dial it."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.aio.insecure_channel(address)
        self.member = membership_pb2.Member(
            name="foreign",
            boot=time.time_ns() // 1_000_000,
            address="127.0.0.1:1",
            state=membership_pb2.MEMBER_STATE_ALIVE,
            phase=membership_pb2.PHASE_JOINING,
            outbound_only=True,
        )

    async def call(self, method: str, request: Any, answer: type[Any]) -> Any:
        stub = self._channel.unary_unary(f"/adpsgd.v1.{method}", type(request).SerializeToString, answer.FromString)
        return await stub(request, timeout=on_clock(10.0))

    def stream(self, method: str, frame: type[Any]) -> Any:
        return self._channel.stream_stream(f"/adpsgd.v1.{method}", frame.SerializeToString, frame.FromString)()

    async def say(self, **changed: int) -> None:
        """Announce changes of this peer, such as its phase, to the node."""
        for name, value in changed.items():
            setattr(self.member, name, value)
        self.member.incarnation += 1
        packet = membership_pb2.Packet(protocol=3, run_id=RUN, source=self.member)
        await self.call("Membership/Deliver", packet, membership_pb2.DeliverResponse)

    async def fetch(self) -> tuple[npt.NDArray[np.float32], int]:
        """Fetch the node's parameters; return them with the size of a chunk in bytes."""
        stream = self.stream("Model/Fetch", model_pb2.FetchFrame)
        await stream.write(
            model_pb2.FetchFrame(request=model_pb2.FetchRequest(protocol=3, run_id=RUN, schema=schema()))
        )
        await stream.done_writing()
        header, *chunks, last = [frame async for frame in frames(stream)]
        assert not header.header.HasField("refusal")
        assert [frame.chunk.index for frame in chunks] == list(range(header.header.chunk_count))
        assert all(zlib.crc32(frame.chunk.data) == frame.chunk.crc32 for frame in chunks)
        assert last.trailer.crc32 == zlib.crc32(b"".join(f.chunk.crc32.to_bytes(4, "little") for f in chunks))
        return np.frombuffer(b"".join(frame.chunk.data for frame in chunks), "<f4"), header.header.chunk_bytes

    async def exchange(self, vector: npt.NDArray[np.float32], chunk_bytes: int, other: Any) -> None:
        """Average `vector` with the node's, chunk by chunk."""
        parts = [vector[at : at + chunk_bytes // 4] for at in range(0, len(vector), chunk_bytes // 4)]
        stream = self.stream("Exchange/Converse", exchange_pb2.ExchangeFrame)
        opening = exchange_pb2.Open(
            protocol=3,
            run_id=RUN,
            schema=schema(),
            initiator=self.member.name,
            boot=self.member.boot,
            exchange_id=1,
            responder=other.name,
            responder_boot=other.boot,
            codec=exchange_pb2.CODEC_FP32,
            chunk_bytes=chunk_bytes,
            chunk_count=len(parts),
        )
        await stream.write(exchange_pb2.ExchangeFrame(open=opening))
        answer = await stream.read()
        assert answer.HasField("accept"), answer
        for index, part in enumerate(parts):
            sent = part.astype("<f4").tobytes()
            chunk = exchange_pb2.Chunk(index=index, applied_through=index, data=sent)
            await stream.write(exchange_pb2.ExchangeFrame(chunk=chunk))
            theirs = np.frombuffer((await stream.read()).chunk.data, "<f4")
            part += (theirs - np.frombuffer(sent, "<f4")) / 2
        await stream.write(exchange_pb2.ExchangeFrame(close=exchange_pb2.Close(applied_through=len(parts))))
        await stream.done_writing()
        assert await stream.read() is grpc.aio.EOF

    async def close(self) -> None:
        await self._channel.close()


async def frames(stream: Any) -> AsyncIterator[Any]:
    while (frame := await stream.read()) is not grpc.aio.EOF:
        yield frame


async def test_a_peer_written_from_the_documents_takes_part(nodes: Nodes) -> None:
    node = nodes.start("n0", "--chunk-bytes=4096", script=trainer("--lr=0", "--dim=2048"))
    status = await node.training()
    peer = ForeignPeer(status.self_member.address)

    request = membership_pb2.JoinRequest(protocol=3, run_id=RUN, source=peer.member)
    joined = await peer.call("Membership/Join", request, membership_pb2.JoinResponse)
    assert not joined.HasField("refusal"), joined
    offer = await peer.call(
        "Model/Offer",
        model_pb2.OfferRequest(
            protocol=3,
            run_id=RUN,
            schema=schema(),
            source=peer.member,
            terms=model_pb2.TrainingTerms(algorithm="ad-psgd"),
        ),
        model_pb2.OfferResponse,
    )
    assert offer.has_model
    theirs, chunk_bytes = await peer.fetch()
    await peer.say(phase=membership_pb2.PHASE_TRAINING)

    mine = np.full_like(theirs, MINE)
    await peer.exchange(mine, chunk_bytes, joined.source)
    now, _ = await peer.fetch()
    np.testing.assert_array_equal(mine, (theirs + np.float32(MINE)) / 2)
    np.testing.assert_array_equal(now, mine)

    await peer.say(state=membership_pb2.MEMBER_STATE_LEFT)
    await node.sees("foreign", MemberState.LEFT)
    assert (await node.status()).unsettled == 0
    await asyncio.wait_for(peer.close(), 5.0)
