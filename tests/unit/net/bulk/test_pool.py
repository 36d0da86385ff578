"""Connections that are kept for reuse are closed in time, whatever their peers do."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk import pool as pool_module
from adpsgd_node.net.bulk.pool import ConnectionPool, PooledConnection
from adpsgd_node.net.transport import StreamMethod


class StandInConnection:
    """A pooled connection whose peer never closes it."""

    cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


async def test_idle_pooled_connections_are_closed_one_by_one_even_if_no_other_stream_follows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool_module, "IDLE_S", 0.05)
    pool, pooled = ConnectionPool(), [StandInConnection(), StandInConnection()]
    for number, each in enumerate(pooled):
        pool.keep(Address(f"n{number}:1"), StreamMethod.EXCHANGE, cast(PooledConnection, cast(Any, each)))
        await asyncio.sleep(0.02)  # so that they expire one after the other
    async with asyncio.timeout(10.0):
        while not all(each.cancelled for each in pooled):
            await asyncio.sleep(0.01)  # between two looks
    pool.close()
