"""Call a node at the address where it has answered, if it cannot be reached at the one that it advertises.

That is so behind a tunnel or a port mapping. A route is known to this node alone: others may have another way there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.errors import DeadlineError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Arrivals, Method, Stream, StreamHandler, StreamMethod, Transport, UnaryHandler
from adpsgd_node.recent import RecentDict
from adpsgd_node.settings.address import MAX_SEEDS

TRY_ADVERTISED_S = 15.0
"""Time between two attempts at the advertised address. It is the better one, as a seed's may lead to several nodes."""
MAX_PEERS = 1024
"""Most addresses of which it is remembered whether they have answered."""
ENOUGH_FAILURES = 2
"""Failed calls after which a node that has never answered is reported."""


@dataclass(slots=True)
class _Attempts:
    """The calls to one advertised address."""

    answered: bool = False
    failures: int = 0
    dialed: set[Address] = field(default_factory=set)


class Routes(Transport):
    """Passes everything on to `direct`, with an address replaced where a route says so."""

    def __init__(self, direct: Transport, tasks: Tasks) -> None:
        self.direct = direct
        self._tasks = tasks
        self._routes: dict[Address, Address] = {}
        """Where to call a node, by its advertised address."""
        self._attempts: RecentDict[Address, _Attempts] = RecentDict(MAX_PEERS)

    def add(self, advertised: Address, dialed: Address, is_there: Callable[[], Awaitable[bool]]) -> None:
        """Call a node at `dialed`, until `is_there` says that it answers at its advertised address, too."""
        if advertised not in self._routes:
            if len(self._routes) >= MAX_SEEDS:
                return
            self._tasks.start(f"try {advertised}", self._try_advertised(advertised, is_there))
        self._routes[advertised] = dialed

    def dialed(self, advertised: Address) -> Address:
        """Return the address at which this node calls a node."""
        return self._routes.get(advertised, advertised)

    def tried_in_vain(self, advertised: Address) -> list[Address]:
        """Return the addresses at which a node was called, if it has never answered; else an empty list."""
        attempts = self._attempts.get(advertised)
        if attempts is None or attempts.answered or attempts.failures < ENOUGH_FAILURES:
            return []
        return sorted(attempts.dialed | {advertised})

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        return await self.direct.serve(unary, streams)

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        dialed = self.dialed(peer)
        attempts = self._attempts[peer] = self._attempts.get(peer) or _Attempts()
        try:
            answer = await self.direct.call(dialed, method, request, timeout_s=timeout_s)
        except (UnreachableError, DeadlineError):
            attempts.failures += 1
            attempts.dialed.add(dialed)
            raise
        attempts.answered = True
        return answer

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        return await self.direct.open(self.dialed(peer), method, bulk=bulk)

    def expect(self, peer: Address, name: str) -> None:
        self.direct.expect(peer, name)

    def arrivals(self) -> Arrivals | None:
        return self.direct.arrivals()

    async def close(self, *, grace_s: float) -> None:
        await self.direct.close(grace_s=grace_s)

    async def _try_advertised(self, advertised: Address, is_there: Callable[[], Awaitable[bool]]) -> None:
        """Remove a route once it is not needed."""
        while not await is_there():  # noqa: ASYNC110 - nothing announces that an address has begun to work
            await asyncio.sleep(TRY_ADVERTISED_S)
        del self._routes[advertised]
