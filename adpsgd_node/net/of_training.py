"""Address the calls of one of a script's trainings to the same training on other nodes.

All trainings of a node share its port and its connections. A call names its training by a label, which the transport
carries beside the message (`TRAINING`). The first training has the empty label.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from adpsgd_node.ids import Address
from adpsgd_node.net.transport import (
    TRAINING,
    Arrivals,
    Method,
    Stream,
    StreamHandler,
    StreamMethod,
    Transport,
    UnaryHandler,
)


class OfTraining(Transport):
    """Passes everything on to `shared`, with the label of one training."""

    def __init__(self, shared: Transport, label: str) -> None:
        self._shared = shared
        self._label = label

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        return await self._shared.serve(unary, streams)

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        with self._labelled():
            return await self._shared.call(peer, method, request, timeout_s=timeout_s)

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        with self._labelled():
            return await self._shared.open(peer, method, bulk=bulk)

    def expect(self, peer: Address, name: str) -> None:
        self._shared.expect(peer, name)

    def arrivals(self) -> Arrivals | None:
        return self._shared.arrivals()

    async def close(self, *, grace_s: float) -> None:
        await self._shared.close(grace_s=grace_s)

    @contextlib.contextmanager
    def _labelled(self) -> Iterator[None]:
        token = TRAINING.set(self._label)
        try:
            yield
        finally:
            TRAINING.reset(token)
