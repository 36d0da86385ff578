"""Two nodes that nobody can call reach each other through a third one, whatever happens in between."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.core.exchange.frame import CodecName, Outcome, Role
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.relay import ANSWER_S, WAIT_S
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.leaving.drain import RELAY_PATIENCE_S
from adpsgd_node.daemon.relay.relay import SILENCE_S
from adpsgd_node.daemon.relay.relay_client import RelayedCalls, RelayedTransport
from adpsgd_node.errors import StreamBrokenError, TransportError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.relayed_stream import PART_BYTES
from adpsgd_node.net.transport import Method, Stream, StreamMethod
from adpsgd_node.wire.relay import TICKET_BYTES, RelayJoin, encode_relay_join
from support.authority import Authority, key_file, keyed
from support.exchange_cluster import ExchangeCluster
from support.memory_net.fault import LinkFault
from support.relay_group import Behind, RelayGroup
from support.virtual_clock import in_virtual_time

LARGE = bytes(range(256)) * 4096
"""A message of 1 MiB, which takes several parts."""
CHUNK_BYTES = 4096


@contextlib.asynccontextmanager
async def behind(
    *relays: str, credentials: Credentials | None = None
) -> AsyncIterator[tuple[RelayGroup, Behind, Behind]]:
    """Start two nodes behind these relays."""
    group = RelayGroup(*relays)
    await group.open()
    yield group, *await group.add("a", "b", credentials=credentials)
    await group.close()


async def echoed(stream: Stream, message: bytes) -> bool:
    await stream.send(message)
    return await stream.receive() == message


@pytest.mark.parametrize("secure", [False, True])
@in_virtual_time
async def test_streams_and_calls_pass_through_the_relay(secure: bool, tmp_path: Path) -> None:
    async with behind("r", credentials=keyed(key_file(tmp_path)) if secure else None) as (group, a, b):
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        for message in (b"", b"hello", LARGE):
            assert await echoed(stream, message)
        await stream.end()
        assert await stream.receive() is None
        assert await b.transport.call(a.address, Method.SETTLE, b"?", timeout_s=1.0) == b"a ?"
        assert group.throttle.given > 2 * len(LARGE)
        assert (b"hello" in group.seen) is not secure
        with pytest.raises(TransportError):  # no other method may be called in this way
            await a.transport.call(b.address, Method.JOIN, b"", timeout_s=1.0)


@pytest.mark.parametrize("secure", [False, True])
@in_virtual_time
async def test_a_relay_can_call_a_node_that_waits_there_even_while_leaving(secure: bool, tmp_path: Path) -> None:
    credentials = keyed(key_file(tmp_path)) if secure else None

    async with behind("r", credentials=credentials) as (group, a, b):
        own = group.caller("r", credentials)
        group.members = [replace(each, phase=Phase.DRAINING) if each.name == "r" else each for each in group.members]
        stream = await own.open(a.address, StreamMethod.EXCHANGE)
        for message in (b"", b"hello", LARGE):
            assert await echoed(stream, message)
        await stream.end()
        assert await stream.receive() is None
        assert await own.call(b.address, Method.SETTLE, b"?", timeout_s=1.0) == b"b ?"
        assert group.throttle.given == 0, "the exchange itself counts what it sends"
        with pytest.raises(UnreachableError, match="leaving the run"):
            await a.transport.open(b.address, StreamMethod.EXCHANGE)


@in_virtual_time
async def test_all_relays_that_leave_at_one_time_can_call_a_node() -> None:
    async with behind("r", "s", "t") as (group, a, _):
        group.members = [each if each.outbound_only else replace(each, phase=Phase.DRAINING) for each in group.members]

        async def reach(caller: RelayedTransport) -> None:
            while True:
                with contextlib.suppress(UnreachableError):  # it waits at another relay
                    await caller.call(a.address, Method.SETTLE, b"?", timeout_s=RELAY_PATIENCE_S)
                    return
                await asyncio.sleep(1.0)  # until the next attempt

        async with asyncio.timeout(RELAY_PATIENCE_S):  # in virtual time
            await asyncio.gather(*(reach(group.caller(name)) for name in group.relays))


@in_virtual_time
async def test_a_call_of_the_relay_itself_breaks_with_the_other_node() -> None:
    async with behind("r") as (group, a, _):
        stream = await group.caller("r").open(a.address, StreamMethod.EXCHANGE)
        assert await echoed(stream, b"before")
        group.network.crash(a.member.address)
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        with pytest.raises(UnreachableError, match="cannot reach nobody through another node"):
            await group.caller("r").open(Address("relay/nobody"), StreamMethod.EXCHANGE)


@pytest.mark.parametrize("names", [("a", "b"), ("a", "x")])
@in_virtual_time
async def test_certificates_prove_both_names(names: tuple[str, str], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    group = RelayGroup("r")
    await group.open()
    (a,) = await group.add("a", credentials=authority.credentials(names[0]))
    (b,) = await group.add("b", credentials=authority.credentials(names[1]))
    if names[1] == "b":
        await a.transport.call(b.address, Method.SETTLE, b"?", timeout_s=1.0)
        assert "a" in b.callers
    else:
        with pytest.raises(TransportError, match="not valid for 'b'"):
            await a.transport.call(b.address, Method.SETTLE, b"?", timeout_s=1.0)
    await group.close()


@in_virtual_time
async def test_both_may_call_at_once_and_again_and_again() -> None:
    async with behind("r") as (_, a, b):
        for _number in range(5):
            streams = await asyncio.gather(
                a.transport.open(b.address, StreamMethod.EXCHANGE), b.transport.open(a.address, StreamMethod.EXCHANGE)
            )
            assert await asyncio.gather(*(echoed(stream, LARGE) for stream in streams)) == [True, True]
            await asyncio.gather(*(stream.end() for stream in streams))
            assert await asyncio.gather(*(stream.receive() for stream in streams)) == [None, None]


@in_virtual_time
async def test_relay_that_dies_breaks_its_calls_and_another_one_takes_over() -> None:
    async with behind("r", "s") as (group, a, b):
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        assert await echoed(stream, b"before")
        group.network.crash(b.client.relays("b")[0].address)
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        await asyncio.sleep(1.0)  # b needs a moment to wait at the other relay
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"after")


@in_virtual_time
async def test_waiting_node_that_restarts_is_called_again() -> None:
    async with behind("r") as (group, a, b):
        group.network.crash(b.member.address)
        b.calls.close()
        group.members = [each for each in group.members if each.name != "b"]
        (b,) = await group.add("b")
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"hello")


@in_virtual_time
async def test_call_to_a_node_that_is_gone_fails_soon() -> None:
    async with behind("r") as (group, a, b):
        b.calls.close()
        group.network.crash(b.member.address)
        began = asyncio.get_running_loop().time()
        for _ in range(2):
            with pytest.raises(UnreachableError, match="cannot reach b through another node"):
                await a.transport.open(b.address, StreamMethod.EXCHANGE)
        assert asyncio.get_running_loop().time() - began < 1.5 * ANSWER_S, "the second refusal comes at once"


@in_virtual_time
async def test_relay_holds_few_messages_for_a_slow_receiver() -> None:
    async with behind("r") as (group, a, b):
        b.reads.clear()
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        sending = asyncio.create_task(stream.send(16 * LARGE))
        await asyncio.sleep(SILENCE_S / 2)
        assert not sending.done()
        assert group.throttle.given < 10 * (PART_BYTES + 1000), "the network itself holds 8 messages for b"
        b.reads.set()
        assert await stream.receive() == 16 * LARGE


@in_virtual_time
async def test_stranger_without_the_right_ticket_gets_nothing_and_disturbs_nobody() -> None:
    async with behind("r") as (group, a, b):
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        relay = group.members[0].address
        for name in ("a", "c"):
            stranger = await group.network.transport(a.member.address).open(relay, StreamMethod.RELAY_CARRY)
            await stranger.send(encode_relay_join(RelayJoin(name, bytes(TICKET_BYTES))))
            with pytest.raises(StreamBrokenError):
                await stranger.receive()
        assert await echoed(stream, b"hello")


@in_virtual_time
async def test_silent_call_ends_and_waiting_goes_on_for_hours() -> None:
    async with behind("r") as (_, a, b):
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        began = asyncio.get_running_loop().time()
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        assert asyncio.get_running_loop().time() - began == pytest.approx(SILENCE_S, abs=1.0)
        await asyncio.sleep(100.5 * WAIT_S)
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"hello")


async def start(seed: int) -> tuple[RelayGroup, ExchangeCluster]:
    """Start two nodes with models behind two relays."""
    group = RelayGroup("r", "s", seed=seed)
    await group.open()
    cluster = ExchangeCluster(
        elements=4 * CHUNK_BYTES, chunk_bytes=CHUNK_BYTES, config=ExchangeConfig(chunk_bytes=CHUNK_BYTES), seed=seed
    )
    behind = [Behind(group, name, Credentials(insecure=True)) for name in ("a", "b")]
    group.members = [*group.members, *(each.member for each in behind)]
    for each in behind:
        node = await cluster.add(each.member.name, each.transport)
        node.address = each.address
        calls = RelayedCalls(
            each.client,
            group.tasks,
            {Method.SETTLE: node.engine.reconcile},
            {StreamMethod.EXCHANGE: node.engine.converse},
            needed=lambda: True,
        )
        calls.neighbors_changed()
    await asyncio.sleep(0.1)  # until they wait
    return group, cluster


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
@in_virtual_time
async def test_no_parameters_are_lost_when_streams_break_and_a_relay_dies(seed: int) -> None:
    group, cluster = await start(seed)
    group.network.set_fault(LinkFault(delay_max_s=0.01, stream_reset=0.01))
    crash = asyncio.get_running_loop().call_later(20.0, group.network.crash, group.members[seed % 2].address)
    await cluster.run(100, codec=CodecName.BF16, pause_s=1.0)
    assert asyncio.get_running_loop().time() > crash.when()
    group.network.set_fault(LinkFault())
    assert await cluster.reconcile(120.0), "an exchange is unsettled although both nodes live"
    outcomes = cluster.outcomes()
    assert min(outcomes[Outcome.COMPLETE], outcomes[Outcome.BROKEN]) > 3, outcomes
    assert cluster.kept(Role.INITIATOR) == cluster.kept(Role.RESPONDER)
    assert cluster.drift() <= 1e-6
    await group.close()
    await cluster.close()
