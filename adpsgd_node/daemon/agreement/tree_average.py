"""Average the models of a round's nodes: the mean of each subtree flows up the tree, and the root's mean flows down.

Each chunk goes on as soon as it is complete, so both directions are busy at once, and the depth of the tree adds little
time. The models are close, so a chunk travels as one byte for each value (`codecs/near.py`):

- Up, each node chooses the unit by the distances that its exchanges have found. If a parent cannot decode a chunk, the
  child's subtree does not count in the mean of that chunk.
- With each chunk goes a *radius*, within which the published values of all nodes of the subtree lie. So the root knows
  a unit with which all nodes can decode its mean, or else sends fp32. All nodes pass on the root's bytes, and keep them
  until the script takes the mean.

The buffers that nodes do not average are zeros on the way up, and have the root's values in the mean. The root's other
changed tensors follow the mean, as bytes that only the scripts read.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import zlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import numpy as np

from adpsgd_node.checkpoint.models.kept_file import MAX_CHANGED_BYTES, mark_present
from adpsgd_node.codecs.checksum import digest_of
from adpsgd_node.codecs.near import Encoded, largest_of
from adpsgd_node.core.agreement.message import Place
from adpsgd_node.daemon.agreement.chunk_codes import ChunkCodes
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.joining.transfer import PART_BYTES, ChunkStream
from adpsgd_node.daemon.runtime.task import Watch, end
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.net.transport import Stream
from adpsgd_node.wire.agreement import MEAN_HEADER_BYTES, ChunkMean, decode_mean, encode_mean
from adpsgd_node.wire.model import FetchChunk

END_S = 1.0
"""Time for a parent to end its side of a stream after the trailer."""
WAITING_CHUNKS = 8
"""Most chunks of a child that wait for those of the other child."""

_TINY = float(np.finfo(np.float32).tiny)


class TreeAverage:
    """One node's part in the transfer of one round."""

    def __init__(
        self,
        place: Place,
        until: float,
        averager: ChunkAverager,
        codes: ChunkCodes,
        throttle: Throttle,
        given: Vector | None = None,
        changed_tensors: bytes = b"",
    ) -> None:
        """until: the loop time at which the transfer is broken off.

        given: is averaged in place of the node's model. changed_tensors: this node's; only the root's count.
        """
        self._given = given
        self.changed_tensors = changed_tensors if place.parent is None else None
        """The root's, once `run` has returned."""
        self.place = place
        self.model_buffer = averager.model_buffer
        self.sent_bytes = 0
        self._until = until
        self._averager = averager
        self._codes = codes
        self._throttle = throttle
        self._chunks = self.model_buffer.layout.chunks
        self._arrived: dict[NodeId, deque[ChunkMean]] = {child: deque() for child in place.children}
        """The chunks of each child that are not in this node's mean yet."""
        self._combined = self._up_bytes = 0
        """The chunks of which this node has made its subtree's mean, and the bytes that it has sent of them."""
        self._means: list[bytes | memoryview] = []
        """The root's chunks so far, as it has sent them."""
        self._connected: set[NodeId] = set()
        self._distance_squared = self._norm_squared = 0.0
        self._is_broken = False
        self._changed = Watch()

    async def run(self, open_parent: Callable[[], Awaitable[Stream]]) -> None:
        """Return once this node has the whole mean. Raises `TransportError` or `WireError`."""
        try:
            await (self._divide() if self.place.parent is None else self._talk_to_parent(open_parent))
        except BaseException:
            self.break_off()
            raise
        # A diverged or lying node must not reach this node's weights, not even through the rounding of the difference.
        if not self._distance_squared <= self._norm_squared < np.inf:
            raise WireError("the mean of the models is not finite, or is far from this node's model")

    async def serve(self, child: NodeId, stream: Stream) -> None:
        """Receive the mean of a child's subtree, and send it the root's. This goes on after `run` has returned."""
        if child not in self.place.children or child in self._connected:
            raise WireError(f"{child.name} is not expected in this agreement")
        self._connected.add(child)
        try:
            async with asyncio.timeout_at(self._until):
                await _together(self._receive_child(child, stream), self._send_mean(stream))
        except BaseException as error:
            if self._combined + len(self._arrived[child]) < len(self._chunks):
                self.break_off()  # no node can get the mean, so none should wait for it
            if isinstance(error, TimeoutError):
                raise StreamBrokenError("the agreement has taken too long") from None
            raise

    def break_off(self) -> None:
        """End all waits of this transfer with `StreamBrokenError`."""
        self._is_broken = True
        self._changed.notify()

    @property
    def total_bytes(self) -> int:
        """What this node will have sent once its children have the mean, after `run` has returned."""
        return self._up_bytes + len(self.place.children) * sum(map(len, self._means))

    def mean(self) -> list[Vector]:
        """Return the chunks of the result, once `run` has returned."""
        return [self._mean_of(chunk) for chunk in range(len(self._chunks))]

    def buffers(self) -> Vector:
        """Return the root's values of the buffers that nodes do not average, one after the other."""
        own = self._averager.own
        parts = [self._mean_of(chunk)[place] for chunk in range(len(self._chunks)) for place in own.places(chunk)]
        return np.concatenate([np.empty(0, np.float32), *parts])

    async def take(self, is_awaited: Callable[[], bool]) -> bool:
        """Put the mean in place of the trainer's published model; return False if the trainer has stopped waiting."""
        for chunk, code in enumerate(self._codes.codes):
            published = self._published(chunk)
            if not is_awaited() or (mean := code.decode(_encoded(decode_mean(self._means[chunk])), published)) is None:
                return False
            if mean is not published:
                self._averager.show(chunk, mean)
            await asyncio.sleep(0)  # the loop may answer pings
        return True

    def _own(self, chunk: int) -> Vector:
        """Return this node's part of the mean, which is valid until the next `await`."""
        return self._averager.exchanged(chunk, without_own=True) if self._given is None else self._published(chunk)

    def _published(self, chunk: int) -> Vector:
        """Return the reference for the root's chunk. Unlike the view, it does not change while the script waits."""
        return self.model_buffer.live_chunk(chunk) if self._given is None else self._given[slice(*self._chunks[chunk])]

    def _mean_of(self, chunk: int) -> Vector:
        mean = self._codes.codes[chunk].decode(_encoded(decode_mean(self._means[chunk])), self._published(chunk))
        if mean is None:
            raise WireError(f"the mean of chunk {chunk} does not fit this node's values")
        return mean

    async def _wait_for(self, chunk: int, complete: Callable[[], int]) -> None:
        """Wait until `complete()` chunks include this one."""
        await self._changed.until(lambda: self._is_broken or complete() > chunk)
        if self._is_broken:
            raise StreamBrokenError("another node has broken off the agreement")

    async def _receive_child(self, child: NodeId, stream: Stream) -> None:
        means = ChunkStream(stream)
        for chunk in range(len(self._chunks)):
            await self._wait_for(chunk, lambda: self._combined + WAITING_CHUNKS)
            self._arrived[child].append(decode_mean(await self._receive(means, chunk)))
            self._changed.notify()
        await means.receive_trailer()

    async def _subtree_mean(self, chunk: int) -> tuple[Vector, int, float]:
        """Return the mean of this node's subtree, the nodes that count in it, and its radius.

        The mean is valid until the next `await`.
        """
        await self._wait_for(0, lambda: all(self._arrived.values()))
        of_children = [arrived.popleft() for arrived in self._arrived.values()]
        self._combined = chunk + 1
        self._changed.notify()
        if 1 + sum(child.nodes for child in of_children) > self.place.nodes:
            raise WireError(f"chunk {chunk} is the mean of more nodes than this agreement has")
        code, published, own = self._codes.codes[chunk], self._published(chunk), self._own(chunk)
        if self._codes.is_final and self._codes.may_round(chunk) and not _is_same(own, published):
            # The script has loaded the view. Older published values would only make the unit coarser.
            self._averager.replace_published(chunk, own.copy())
            own = published
        decoded = [(child, code.decode(_encoded(child), own)) for child in of_children]
        counted = [(child, values) for child, values in decoded if values is not None]
        nodes, mean = 1 + sum(child.nodes for child, _ in counted), own
        moved, radii = 0.0, [_distance(own, published)]
        with _unchecked():
            for child, values in counted:
                weight, apart = child.nodes / nodes, 0.0
                if values is not own:
                    shift = values - own
                    apart = max(largest_of(shift), _TINY)
                    shift *= np.float32(weight)
                    mean = np.add(shift, mean, out=shift)
                moved += weight * apart
                radii.append(child.radius + (1 - 2 * weight) * apart)  # a child's own pull brings the mean nearer to it
        is_known = len(counted) == len(decoded) and math.isfinite(moved + sum(radii))
        return mean, nodes, moved + max(radii) if is_known else math.inf

    def _has_own(self, chunk: int) -> bool:
        return self._given is None and self._averager.own.lie_in(chunk)

    async def _divide(self) -> None:
        for chunk, code in enumerate(self._codes.codes):
            mean, nodes, radius = await self._subtree_mean(chunk)
            if self._has_own(chunk):
                mean = mean.copy()
                for place in self._averager.own.places(chunk):
                    mean[place] = self._published(chunk)[place]
                    mark_present(mean[place])
            encoded, _ = code.encode(mean, radius if self._codes.may_round(chunk) else math.inf)
            self._set_mean(chunk, _message(encoded, nodes, 0.0), mean)
            await asyncio.sleep(0)  # the chunk may go on at once

    async def _talk_to_parent(self, open_parent: Callable[[], Awaitable[Stream]]) -> None:
        stream, has_ended = await open_parent(), False
        try:
            await _together(self._send_up(stream), self._receive_mean(stream))
            # After a clean end the connections can carry another stream. All data is here, so another end is no error.
            with contextlib.suppress(TimeoutError, StreamBrokenError):
                async with asyncio.timeout(END_S):
                    has_ended = await stream.receive() is None
        finally:
            if not has_ended:
                stream.cancel()

    async def _send_up(self, stream: Stream) -> None:
        out = ChunkStream(stream)
        for chunk, code in enumerate(self._codes.codes):
            mean, nodes, radius = await self._subtree_mean(chunk)
            encoded, rounding = self._codes.encode(chunk, mean)
            data = _message(encoded, nodes, math.inf if code.has_values(encoded) else radius + rounding)
            self._up_bytes += len(data)
            await self._send_part(out, chunk, data)
        await out.send_trailer()
        await stream.end()

    async def _receive_mean(self, stream: Stream) -> None:
        means = ChunkStream(stream)
        for chunk in range(len(self._chunks)):
            data = await self._receive(means, chunk)
            if chunk >= self._combined:
                raise WireError(f"the mean of chunk {chunk} came before this node had sent its part")
            self._set_mean(chunk, data)
        self.changed_tensors = await means.receive_rest(len(self._chunks), MAX_CHANGED_BYTES)
        self._changed.notify()

    def _set_mean(self, chunk: int, data: bytes | memoryview, mean: Vector | None = None) -> None:
        """Keep the root's next chunk, and measure how far it is. mean: its values, if this node is the root."""
        self._means.append(data)
        self._changed.notify()
        mean = self._mean_of(chunk) if mean is None else mean
        own = self._own(chunk) if self._has_own(chunk) else self._published(chunk)
        with _unchecked():
            self._norm_squared += float(np.dot(own, own))
            if not _is_same(mean, own):
                difference = mean - own
                for place in self._averager.own.places(chunk) if self._has_own(chunk) else ():
                    difference[place] *= 0  # only a value that is not finite counts
                self._distance_squared += float(np.dot(difference, difference))

    async def _receive(self, stream: ChunkStream, chunk: int) -> bytes | memoryview:
        return await stream.receive_chunk(
            chunk, MEAN_HEADER_BYTES + self._codes.codes[chunk].values_bytes, or_less=True
        )

    async def _send_mean(self, stream: Stream) -> None:
        out = ChunkStream(stream)
        for chunk in range(len(self._chunks)):
            await self._wait_for(chunk, lambda: len(self._means))
            await self._send_part(out, chunk, self._means[chunk])
        await self._wait_for(0, lambda: self.changed_tensors is not None)
        data = memoryview(self.changed_tensors or b"")
        for index, start in enumerate(range(0, len(data), PART_BYTES), len(self._chunks)):
            await self._send_part(out, index, data[start : start + PART_BYTES])
        await out.send_trailer()

    async def _send_part(self, out: ChunkStream, index: int, data: bytes | memoryview) -> None:
        await out.send_chunk(FetchChunk(index, zlib.crc32(data), data))
        self.sent_bytes += len(data)
        await asyncio.sleep(self._throttle.pause_s(len(data)))  # --max-bandwidth


def _message(encoded: Encoded, nodes: int, radius: float) -> bytes:
    return encode_mean(ChunkMean(nodes, encoded.exponent, radius, encoded.digest, encoded.payload))


def _encoded(mean: ChunkMean) -> Encoded:
    return Encoded(mean.payload, mean.exponent, mean.digest)


def _is_same(one: Vector, other: Vector) -> bool:
    """Return whether two arrays of one chunk are the same memory, which saves a pass over idle chunks."""
    return bool(np.may_share_memory(one, other))


def _distance(one: Vector, other: Vector) -> float:
    """Return the largest difference between two values. It is 0 only for equal bits, so not for 0 and -0."""
    if _is_same(one, other):
        return 0.0
    with _unchecked():
        return largest_of(one - other) or (0.0 if digest_of(one) == digest_of(other) else _TINY)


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
