"""Compare this node's model with a neighbor's after training, by small sketches, so that equal models are not sent."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from adpsgd_node.daemon.config.settings import MIN_DONOR_BYTES_PER_S
from adpsgd_node.daemon.exchange.exchange_context import wait_for_recent_parameters
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.errors import DeadlineError, TransportError, WireError
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.kernels.kernels import Vector
from adpsgd_node.kernels.sketch import buckets, chunk_sketch, relative_distance
from adpsgd_node.net.transport import Method, Transport, check_caller_name
from adpsgd_node.wire.framing import (
    Compare,
    Compared,
    decode_compare,
    decode_compared,
    encode_compare,
    encode_compared,
)

TIMEOUT_S = 10.0
"""Time for an answer, besides that of sending two sketches at `SLOWEST_BYTES_PER_S`."""
SLOWEST_BYTES_PER_S = MIN_DONOR_BYTES_PER_S
"""Slowest link over which a comparison has enough time."""


class Finding(NamedTuple):
    """What a comparison tells of a peer."""

    distance: float
    """Relative distance of its model; NaN: it does not tell."""
    stage: int = 0
    """As in `Compared`."""


class Comparison:
    """Asks neighbors how far their models are, and answers them."""

    def __init__(
        self,
        identity: NodeId,
        run_id: RunId,
        transport: Transport,
        engine: ExchangeIO,
        throttle: Throttle,
        *,
        resting: Callable[[], bool],
        stage: Callable[[], int],
        compared: Callable[[str, float, float], None],
    ) -> None:
        """resting: returns whether this node makes no steps. stage: returns the stage to announce.

        compared: called with a peer's name, the relative distance of its model, and the event-loop time at which the
        comparison began.
        """
        self._identity = identity
        self._run_id = run_id
        self._transport = transport
        self._engine = engine
        self._throttle = throttle
        self._resting = resting
        self._stage = stage
        self._compared = compared
        self._sending = asyncio.Lock()
        """Held while a sketch waits for the bandwidth limit: after several at once, exchanges would wait too long."""
        self._lock = asyncio.Lock()
        """Held while the sketch is made."""
        self._state: tuple[object, ...] = ()
        """The model buffer and versions from which the last sketch was made. While they stay the same, so does the
        sketch."""
        self._last = np.empty(0, np.float32)
        """The last sketch."""

    async def with_peer(self, peer: NodeId, address: Address) -> Finding | None:
        """Send this node's sketch to a peer, and compare the answer with it; None if the peer is too slow."""
        if (model_buffer := self._engine.model_buffer) is None:
            return Finding(math.nan)
        began = asyncio.get_running_loop().time()
        sketch = await self._sketch()
        request = encode_compare(
            Compare(self._run_id, self._identity, peer, model_buffer.layout.schema, self._engine.own_digest(), sketch)
        )
        await self._give(len(request))
        timeout_s = TIMEOUT_S + 2 * len(request) / SLOWEST_BYTES_PER_S
        try:
            theirs = decode_compared(await self._transport.call(address, Method.COMPARE, request, timeout_s=timeout_s))
        except DeadlineError:
            return None
        except (TransportError, WireError):  # the node may be gone: the exchange will tell
            return Finding(math.nan)
        return Finding(self._distance(peer, sketch, theirs.sketch, began), theirs.stage)

    async def answer(self, request: bytes) -> bytes:
        """Answer a neighbor's `Compare` with this node's sketch; with none if the two models cannot be compared now."""
        ask = decode_compare(request)
        check_caller_name(ask.initiator.name)
        model_buffer = self._engine.model_buffer
        if (
            model_buffer is None
            or (ask.run_id, ask.responder) != (self._run_id, self._identity)
            or (ask.schema, ask.own) != (model_buffer.layout.schema, self._engine.own_digest())
            or not self._engine.is_live(ask.initiator)
            or not self._resting()
        ):
            return encode_compared(Compared())
        began = asyncio.get_running_loop().time()
        sketch = await self._sketch()
        self._distance(ask.initiator, sketch, ask.sketch, began)
        answer = encode_compared(Compared(sketch, self._stage()))
        await self._give(len(answer))
        return answer

    async def _give(self, count: int) -> None:
        """Wait until a message of `count` bytes may be sent."""
        async with self._sending:
            await self._throttle.give(count)

    def _distance(self, peer: NodeId, mine: Vector, theirs: Vector, began: float) -> float:
        """Report and return the relative distance of two sketches; NaN if the peer sent none that fits."""
        if len(theirs) != len(mine):
            return math.nan
        distance = relative_distance(mine, theirs)
        self._compared(peer.name, distance, began)
        return distance

    async def _sketch(self) -> Vector:
        """Return the sketch of this node's present model; it is made again only if the model has changed."""
        async with self._lock:
            model_buffer, averager = self._engine.model_buffer, self._engine.averager
            assert model_buffer is not None
            assert averager is not None
            state = (model_buffer, int(model_buffer.version.sum()), model_buffer.header.step, self._engine.own_digest())
            if state != self._state:
                await wait_for_recent_parameters(model_buffer)
                chunks = len(model_buffer.layout.chunks)
                parts = []
                for chunk in range(chunks):
                    await self._throttle.turn()
                    await asyncio.sleep(0)  # many chunks must not delay answers to pings
                    parts.append(chunk_sketch(averager.exchanged(chunk, without_own=bool(state[-1])), buckets(chunks)))
                self._last, self._state = np.concatenate(parts), state
            return self._last
