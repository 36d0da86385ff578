"""Send invalid messages to a node that the test has started."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
import grpc.aio

from adpsgd_node.net.transport import Method, StreamMethod
from support.node_process import PATIENCE_S

SILENCE_S = 3.0
"""How long to wait for an answer to raw bytes, which the node need not give."""


@dataclass(slots=True)
class RawClient:
    """Sends any bytes to one node, and returns how the calls ended."""

    address: str
    _channel: grpc.aio.Channel

    async def call(self, method: Method, request: bytes) -> grpc.StatusCode:
        """Send one unary call; return its status."""
        try:
            await self._channel.unary_unary(method.value)(request, timeout=PATIENCE_S)
        except grpc.aio.AioRpcError as error:
            return _in_time(error.code())
        return grpc.StatusCode.OK

    async def converse(self, method: StreamMethod, messages: Iterable[bytes]) -> tuple[grpc.StatusCode, list[bytes]]:
        """Send messages over one stream, and wait for an answer to each. Returns the status and the answers."""
        call = self._channel.stream_stream(method.value)(timeout=PATIENCE_S)
        answers: list[bytes] = []
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError):  # it hung up
            for message in messages:
                await call.write(message)
                answer = await call.read()
                if answer is grpc.aio.EOF:
                    break
                answers.append(answer)
            await call.done_writing()
        return _in_time(await call.code()), answers

    async def open_silently(self, method: StreamMethod) -> grpc.StatusCode:
        """Open a stream, send nothing, and wait until the node closes it. Returns the status."""
        call = self._channel.stream_stream(method.value)(timeout=PATIENCE_S)
        with contextlib.suppress(grpc.aio.AioRpcError):  # the status says why
            await call.read()
        return _in_time(await call.code())

    async def send_raw(self, data: bytes) -> None:
        """Write bytes to the port without gRPC; close the connection once the node answers or accepts no more."""
        host, _, port = self.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with contextlib.suppress(ConnectionError, TimeoutError):  # the node has hung up, or does not answer
            writer.write(data)
            async with asyncio.timeout(SILENCE_S):
                await writer.drain()
                await reader.read(1)
        writer.close()


def _in_time(code: grpc.StatusCode) -> grpc.StatusCode:
    """Return the status of a call. Raises `TimeoutError` if the node has not ended the call."""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        raise TimeoutError(f"the node has not ended a call within {PATIENCE_S:g} s")
    return code


@asynccontextmanager
async def stranger(address: str) -> AsyncIterator[RawClient]:
    options = [("grpc.max_send_message_length", -1)]
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        yield RawClient(address, channel)


def mutations(message: bytes, count: int, rng: random.Random) -> Iterable[bytes]:
    """Yield copies of a valid message with some bytes changed, removed or added."""
    for _ in range(count):
        copy = bytearray(message)
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(copy) + 1)
            match rng.randrange(3):
                case 0:
                    copy[at : at + 1] = rng.randbytes(1)
                case 1:
                    del copy[at : at + rng.randint(1, 8)]
                case 2:
                    copy[at:at] = rng.randbytes(rng.randint(1, 8))
        yield bytes(copy)
