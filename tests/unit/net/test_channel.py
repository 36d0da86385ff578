from __future__ import annotations

import mmap
from collections.abc import AsyncIterator

import grpc
import pytest
from grpc._cython import cygrpc

from adpsgd_node.errors import ConfigError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.channel import ALLOWED_OPTIONS, ChannelCache, LinkConfig, client_options, server_options
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.wire import limits

A, B, C = (Address(f"127.0.0.1:{port}") for port in (1, 2, 3))


@pytest.fixture
async def cache() -> AsyncIterator[ChannelCache]:
    cache = ChannelCache(Credentials(), LinkConfig(max_channels=2))
    yield cache
    await cache.close()


async def test_channel_unused_for_longest_makes_room(cache: ChannelCache) -> None:
    channels = {}
    for peer in (A, B, A, C):
        async with cache.lease(peer) as channel:
            channels[peer] = channel
    assert len(cache) == 2
    async with cache.lease(A) as channel:
        assert channel is channels[A]
    async with cache.lease(B) as channel:
        assert channel is not channels[B]


async def test_channel_in_use_is_not_closed_for_another(cache: ChannelCache) -> None:
    async with cache.lease(A) as first:
        for peer in (B, C):
            async with cache.lease(peer):
                pass
        async with cache.lease(A) as again:
            assert again is first


async def test_limit_holds_when_all_channels_are_in_use(cache: ChannelCache) -> None:
    async with cache.lease(A), cache.lease(B):
        with pytest.raises(UnreachableError, match="max_channels"):
            await cache.acquire(C)
    async with cache.lease(C):
        assert len(cache) == 2


async def test_closed_cache_opens_nothing(cache: ChannelCache) -> None:
    channel = await cache.acquire(A)
    await cache.close()
    cache.release(A, channel)
    with pytest.raises(UnreachableError, match="shutting down"):
        await cache.acquire(A)


async def test_retired_channel_is_replaced_at_once_and_closed_by_its_last_user(cache: ChannelCache) -> None:
    async with cache.lease(A) as first:
        cache.retire(A, first)
        async with cache.lease(A) as second:
            assert second is not first
            cache.retire(A, first)  # told again, late: the new one is not at fault
            async with cache.lease(A) as third:
                assert third is second
        assert first.get_state() is not grpc.ChannelConnectivity.SHUTDOWN
    await cache.close()
    assert first.get_state() is grpc.ChannelConnectivity.SHUTDOWN
    assert second.get_state() is grpc.ChannelConnectivity.SHUTDOWN


async def test_channel_that_is_not_connected_is_retired_by_one_silent_call(cache: ChannelCache) -> None:
    async with cache.lease(A) as first:
        cache.call_unanswered(A, first)
    async with cache.lease(A) as second:
        assert second is not first


def test_this_grpc_knows_every_option_for_it_ignores_those_it_does_not() -> None:
    with open(cygrpc.__file__, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as library:
        unknown = {name for name in ALLOWED_OPTIONS if library.find(name.encode() + b"\0") < 0}
    assert not unknown


@pytest.mark.parametrize("keepalive_s", [10.0, 20.0, 300.0])
def test_every_server_accepts_the_pings_of_every_client(keepalive_s: float) -> None:
    client = dict(client_options(LinkConfig(keepalive_s=10.0)))
    server = dict(server_options(LinkConfig(keepalive_s=keepalive_s)))
    assert server["grpc.http2.min_ping_interval_without_data_ms"] <= client["grpc.keepalive_time_ms"]
    assert server["grpc.keepalive_permit_without_calls"] == client["grpc.keepalive_permit_without_calls"] == 1


def test_messages_are_limited_both_ways() -> None:
    for chosen in (dict(client_options(LinkConfig())), dict(server_options(LinkConfig()))):
        assert chosen["grpc.max_receive_message_length"] == limits.MAX_MESSAGE_BYTES
        assert chosen["grpc.max_send_message_length"] == limits.MAX_MESSAGE_BYTES


@pytest.mark.parametrize("config", [{"keepalive_s": 1.0}, {"max_channels": 0}, {"max_concurrent_calls": 0}])
def test_impossible_configuration_is_refused(config: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        LinkConfig(**config)  # type: ignore[arg-type]
