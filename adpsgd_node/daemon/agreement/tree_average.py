"""Average the models of a round's nodes: their sum flows up the tree, and the root's mean flows down.

Each chunk goes on as soon as it is complete, so both directions are busy at once, and the depth of the tree adds little
time. One vector has the sum of a chunk, and later its mean. Only the root divides, so all nodes get the same bytes.
The buffers that nodes do not average are zeros in each sum, and have the root's values in the mean. The root's other
changed tensors follow the mean, as bytes that only the scripts read.
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import numpy as np

from adpsgd_node.checkpoint.models.kept_file import MAX_CHANGED_BYTES, mark_present
from adpsgd_node.core.agreement.message import Place
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.joining.transfer import PART_BYTES, ChunkStream
from adpsgd_node.daemon.runtime.task import Watch, end
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.net.transport import Stream
from adpsgd_node.wire.model import FetchChunk

END_S = 1.0
"""Time for a parent to end its side of a stream after the trailer."""


class TreeAverage:
    """One node's part in the transfer of one round."""

    def __init__(
        self,
        place: Place,
        until: float,
        model_buffer: ModelBuffer,
        averager: ChunkAverager,
        throttle: Throttle,
        given: Vector | None = None,
        changed_tensors: bytes = b"",
    ) -> None:
        """until: the loop time at which the transfer is broken off. Raises `MemoryError`.

        given: is averaged in place of the node's model. changed_tensors: this node's; only the root's count.
        """
        self._given = given
        self.changed_tensors = changed_tensors if place.parent is None else None
        """The root's, once `run` has returned."""
        self.place = place
        self.model_buffer = model_buffer
        self.sent_bytes = 0
        self._until = until
        self._averager = averager
        self._throttle = throttle
        self._chunks = model_buffer.layout.chunks
        self._values = np.zeros(model_buffer.layout.elements, np.float32)
        self._added: dict[NodeId | None, int] = dict.fromkeys((None, *place.children), 0)
        """The chunks that each child has added to the sum. The key None stands for this node."""
        self._averaged = 0
        """The chunks that hold the mean."""
        self._connected: set[NodeId] = set()
        self._distance_squared = self._norm_squared = 0.0
        self._is_broken = False
        self._changed = Watch()

    async def run(self, open_parent: Callable[[], Awaitable[Stream]]) -> None:
        """Return once this node has the whole mean. Raises `TransportError` or `WireError`."""
        try:
            upward = self._divide() if self.place.parent is None else self._talk_to_parent(open_parent)
            await _together(self._add_own(), upward)
        except BaseException:
            self.break_off()
            raise
        # A diverged or lying node must not reach this node's weights, not even through the rounding of the difference.
        if not self._distance_squared <= self._norm_squared < np.inf:
            raise WireError("the mean of the models is not finite, or is far from this node's model")

    async def serve(self, child: NodeId, stream: Stream) -> None:
        """Receive a child's sum, and send it the mean. This goes on after `run` has returned."""
        if child not in self.place.children or child in self._connected:
            raise WireError(f"{child.name} is not expected in this agreement")
        self._connected.add(child)
        try:
            async with asyncio.timeout_at(self._until):
                await _together(self._add_child(child, stream), self._send_mean(stream))
        except BaseException as error:
            if self._added[child] < len(self._chunks):  # no node can get the mean, so none should wait for it
                self.break_off()
            if isinstance(error, TimeoutError):
                raise StreamBrokenError("the agreement has taken too long") from None
            raise

    def break_off(self) -> None:
        """End all waits of this transfer with `StreamBrokenError`."""
        self._is_broken = True
        self._changed.notify()

    @property
    def mean(self) -> Vector:
        """The result, once `run` has returned."""
        return self._values

    def buffers(self) -> Vector:
        """Return the root's values of the buffers that nodes do not average, one after the other."""
        own = self._averager.own
        parts = [self._part(chunk)[place] for chunk in range(len(self._chunks)) for place in own.places(chunk)]
        return np.concatenate([np.empty(0, np.float32), *parts])

    async def take(self, is_awaited: Callable[[], bool]) -> bool:
        """Put the mean in place of the trainer's published model; return False if the trainer has stopped waiting."""
        for chunk in range(len(self._chunks)):
            if not is_awaited():
                return False
            self._averager.show(chunk, self._part(chunk))
            await asyncio.sleep(0)  # the loop may answer pings
        return True

    def _own(self, chunk: int) -> Vector:
        if self._given is None:
            return self._averager.exchanged(chunk, without_own=True)
        start, stop = self._chunks[chunk]
        return self._given[start:stop]

    def _part(self, chunk: int) -> Vector:
        start, stop = self._chunks[chunk]
        return self._values[start:stop]

    def _summed(self) -> int:
        return min(self._added.values())

    async def _wait_for(self, chunk: int, complete: Callable[[], int]) -> None:
        """Wait until `complete()` chunks include this one."""
        await self._changed.until(lambda: self._is_broken or complete() > chunk)
        if self._is_broken:
            raise StreamBrokenError("another node has broken off the agreement")

    def _add(self, source: NodeId | None, chunk: int, values: Vector) -> None:
        with _unchecked():
            np.add(self._part(chunk), values, out=self._part(chunk))
        self._added[source] = chunk + 1
        self._changed.notify()

    async def _add_own(self) -> None:
        for chunk in range(len(self._chunks)):
            self._add(None, chunk, self._own(chunk))
            await asyncio.sleep(0)  # the chunk may go on at once

    async def _add_child(self, child: NodeId, stream: Stream) -> None:
        sums = ChunkStream(stream)
        for chunk in range(len(self._chunks)):
            self._add(child, chunk, await self._receive(sums, chunk))
        await sums.receive_trailer()

    async def _divide(self) -> None:
        for chunk in range(len(self._chunks)):
            await self._wait_for(chunk, self._summed)
            mean = self._part(chunk) / np.float32(self.place.nodes)
            for place in self._averager.own.places(chunk) if self._given is None else ():
                mean[place] = self.model_buffer.live_chunk(chunk)[place]
                mark_present(mean[place])
            self._set_mean(chunk, mean)
            await asyncio.sleep(0)  # the chunk may go on at once

    async def _talk_to_parent(self, open_parent: Callable[[], Awaitable[Stream]]) -> None:
        stream, has_ended = await open_parent(), False

        async def send_sum() -> None:
            await self._send(out := ChunkStream(stream), self._summed)
            await out.send_trailer()
            await stream.end()

        try:
            await _together(send_sum(), self._receive_mean(stream))
            # After a clean end the connections can carry another stream. All data is here, so another end is no error.
            with contextlib.suppress(TimeoutError, StreamBrokenError):
                async with asyncio.timeout(END_S):
                    has_ended = await stream.receive() is None
        finally:
            if not has_ended:
                stream.cancel()

    async def _receive_mean(self, stream: Stream) -> None:
        means = ChunkStream(stream)
        for chunk in range(len(self._chunks)):
            mean = await self._receive(means, chunk)
            if chunk >= self._summed():
                raise WireError(f"the mean of chunk {chunk} came before this node had sent its sum")
            self._set_mean(chunk, mean)
        self.changed_tensors = await means.receive_rest(len(self._chunks), MAX_CHANGED_BYTES)
        self._changed.notify()

    def _set_mean(self, chunk: int, mean: Vector) -> None:
        own = self._own(chunk)
        with _unchecked():
            difference = mean - own
            for place in self._averager.own.places(chunk) if self._given is None else ():
                difference[place] *= 0  # only a value that is not finite counts
            self._distance_squared += float(np.dot(difference, difference))
            self._norm_squared += float(np.dot(own, own))
        self._part(chunk)[:] = mean
        self._averaged = chunk + 1
        self._changed.notify()

    async def _receive(self, stream: ChunkStream, chunk: int) -> Vector:
        return np.frombuffer(await stream.receive_chunk(chunk, self._part(chunk).nbytes), np.float32)

    async def _send_mean(self, stream: Stream) -> None:
        await self._send(out := ChunkStream(stream), lambda: self._averaged)
        await self._wait_for(0, lambda: self.changed_tensors is not None)
        data = memoryview(self.changed_tensors or b"")
        for index, start in enumerate(range(0, len(data), PART_BYTES), len(self._chunks)):
            await self._send_part(out, index, data[start : start + PART_BYTES])
        await out.send_trailer()

    async def _send(self, out: ChunkStream, complete: Callable[[], int]) -> None:
        """Send each chunk once `complete()` chunks include it."""
        for chunk in range(len(self._chunks)):
            await self._wait_for(chunk, complete)
            await self._send_part(out, chunk, self._part(chunk).data.cast("B"))

    async def _send_part(self, out: ChunkStream, index: int, data: memoryview) -> None:
        await out.send_chunk(FetchChunk(index, zlib.crc32(data), data))
        self.sent_bytes += len(data)
        await asyncio.sleep(self._throttle.pause_s(len(data)))  # --max-bandwidth


@contextlib.contextmanager
def _unchecked() -> Iterator[None]:
    """Suppress numpy's warnings of overflow: `TreeAverage.run` checks the result."""
    with np.errstate(over="ignore", invalid="ignore"):
        yield


async def _together(*work: Coroutine[Any, Any, None]) -> None:
    """Run coroutines side by side. The first error ends the others, and is raised as it is, not in a group."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        for task in tasks:
            await end(task)
