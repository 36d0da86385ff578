"""Wrap a transport to emulate a slower network link in both directions, for experiments.

Only messages of streams (exchanges, fetches) are delayed. Unary calls pass at once: they are small, so bandwidth hardly
matters to them, and to delay the failure detector behind a model transfer would be another experiment.
"""

from __future__ import annotations

import asyncio
import statistics
import weakref
from collections import deque
from collections.abc import Mapping

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import (
    Arrivals,
    Message,
    Method,
    Stream,
    StreamHandler,
    StreamMethod,
    Transport,
    UnaryHandler,
)

LEAST_MEASURED_BYTES = 4096
"""Smallest message whose sending time counts as a measurement: below, the machine matters more than its link."""
MEASURED_SENDS = 31
"""Number of recent sends whose median gives the bandwidth: some of them waited for a busy peer."""


def slowed(transport: Transport, *, factor: float = 1.0, bytes_per_s: float = 0.0) -> Transport:
    """Return `transport` with its bandwidth divided by `factor`, or `transport` itself if nothing changes.

    bytes_per_s: bandwidth before that division, in each direction, the same on every node; 0: as measured while
    sending.
    """
    if factor == 1.0 and bytes_per_s == 0.0:
        return transport
    return SlowTransport(transport, Bandwidth(factor, bytes_per_s))


class Bandwidth:
    """Computes when messages have passed an emulated link.

    All streams of a node share the link; each direction is separate. A message of n bytes takes `factor * n /
    bytes_per_s` on this link and `n / bytes_per_s` on the peer's, which is not slowed down. Both times overlap, as
    packets of the message are on both links at once, so a message that arrives now began to arrive `n / bytes_per_s`
    ago.

    Between two nodes that are both slowed down a message takes nearly the sum of both times. And the time of an inbound
    message counts from the call of `receive`: a node that works between two receives gets less than the whole
    bandwidth.
    """

    def __init__(self, factor: float, bytes_per_s: float) -> None:
        self._factor = factor
        self._bytes_per_s = bytes_per_s
        self._sends: deque[float] = deque(maxlen=MEASURED_SENDS)
        """Seconds per byte of the last sends."""
        self._sent_at = self._received_at = float("-inf")
        """Time at which all messages sent, or received, so far have passed the link."""

    def send_at(self, count: int, now: float) -> float:
        """Add a message of `count` bytes to the link. Returns the time at which to send it."""
        plain_s = self._plain_s(count)
        took_s = self._factor * plain_s
        if not self._bytes_per_s:
            took_s -= plain_s  # the sending itself takes the rest
        self._sent_at = max(now, self._sent_at) + took_s
        return self._sent_at

    def arrives_at(self, count: int, now: float) -> float:
        """Add a received message of `count` bytes. Returns when it would have arrived on the slower link."""
        plain_s = self._plain_s(count)
        self._received_at = max(now - plain_s, self._received_at) + self._factor * plain_s
        return self._received_at

    def record_send(self, count: int, seconds: float) -> None:
        """Record how many seconds it took to send a message of `count` bytes."""
        if count >= LEAST_MEASURED_BYTES and not self._bytes_per_s:
            self._sends.append(seconds / count)

    def _plain_s(self, count: int) -> float:
        """Return how many seconds `count` bytes take on a link that is not slowed down.

        If the bandwidth is measured, receiving counts as fast as sending: the time that an inbound message takes is
        mostly the time in which the peer prepares it.
        """
        if self._bytes_per_s:
            return count / self._bytes_per_s
        return count * statistics.median(self._sends) if self._sends else 0.0


class SlowTransport(Transport):
    """Passes everything on to `inner`, messages of streams no faster than `bandwidth` allows. Stores no messages."""

    def __init__(self, inner: Transport, bandwidth: Bandwidth) -> None:
        self._inner = inner
        self._bandwidth = bandwidth
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        def slow(handler: StreamHandler) -> StreamHandler:
            async def serve(stream: Stream) -> None:
                await handler(self._wrap(stream))

            return serve

        return await self._inner.serve(unary, {method: slow(handler) for method, handler in streams.items()})

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        return await self._inner.call(peer, method, request, timeout_s=timeout_s)

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        return self._wrap(await self._inner.open(peer, method, bulk=bulk))

    def expect(self, peer: Address, name: str) -> None:
        self._inner.expect(peer, name)

    def arrivals(self) -> Arrivals | None:
        return self._inner.arrivals()

    async def close(self, *, grace_s: float) -> None:
        # Streams that still wait for bandwidth then would not notice that `inner` has closed.
        cutting = asyncio.get_running_loop().call_later(grace_s, self._cancel_streams)
        try:
            await self._inner.close(grace_s=grace_s)
        finally:
            cutting.cancel()
            self._cancel_streams()

    def _wrap(self, stream: Stream) -> Stream:
        """Return a stream that delays the messages of `stream`."""
        slow = _SlowStream(stream, self._bandwidth)
        self._streams.add(slow)
        return slow

    def _cancel_streams(self) -> None:
        for stream in tuple(self._streams):
            stream.cancel()


class _SlowStream(Stream):
    def __init__(self, inner: Stream, bandwidth: Bandwidth) -> None:
        self._inner = inner
        self._bandwidth = bandwidth
        self._cancelled = asyncio.Event()

    async def send(self, message: Message) -> None:
        loop = asyncio.get_running_loop()
        await self._wait_until(self._bandwidth.send_at(len(message), loop.time()))
        began = loop.time()
        await self._inner.send(message)
        self._bandwidth.record_send(len(message), loop.time() - began)

    async def receive(self) -> bytes | None:
        message = await self._inner.receive()
        if message is not None:
            try:
                await self._wait_until(self._bandwidth.arrives_at(len(message), asyncio.get_running_loop().time()))
            except asyncio.CancelledError:
                self.cancel()  # the message is lost
                raise
        return message

    async def end(self) -> None:
        await self._inner.end()

    def cancel(self) -> None:
        self._cancelled.set()
        self._inner.cancel()

    async def _wait_until(self, until: float) -> None:
        """Wait until the loop's time is `until`. Raises `StreamBrokenError` if the stream is cancelled before."""
        if until > asyncio.get_running_loop().time():
            try:
                async with asyncio.timeout_at(until):
                    await self._cancelled.wait()
            except TimeoutError:  # the delay is over
                return
            raise StreamBrokenError("this node cancelled the stream while a message was being transferred")
