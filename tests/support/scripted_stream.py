"""Provide a stream whose other end is the test."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from adpsgd_node.net.transport import Stream

__all__ = ["ScriptedStream"]


class ScriptedStream(Stream):
    """Returns what the test puts in `received` (None: a clean end), and records what is sent.

    sendable: messages after which `send` blocks, as with a full window; answer: returns the replies to a sent message.
    """

    def __init__(
        self, sendable: int = 1_000_000, answer: Callable[[bytes], Iterable[bytes | None]] = lambda _: ()
    ) -> None:
        self.received: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.sent: list[bytes] = []
        self.cancelled = self.ended = False
        self._sendable = sendable
        self._answer = answer

    async def send(self, message: bytes) -> None:
        if len(self.sent) >= self._sendable:
            await asyncio.get_running_loop().create_future()
        self.sent.append(message)
        for reply in self._answer(message):
            self.received.put_nowait(reply)

    async def receive(self) -> bytes | None:
        return await self.received.get()

    async def end(self) -> None:
        self.ended = True

    def cancel(self) -> None:
        self.cancelled = True
