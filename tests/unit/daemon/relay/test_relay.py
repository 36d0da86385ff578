"""Two nodes that nobody can call reach each other through a third one, whatever happens in between."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.relay import ANSWER_S, WAIT_S
from adpsgd_node.daemon.leaving.drain import RELAY_PATIENCE_S
from adpsgd_node.daemon.relay.relay import SILENCE_S
from adpsgd_node.daemon.relay.relay_client import RelayedTransport
from adpsgd_node.errors import StreamBrokenError, TransportError, UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.relayed_stream import PART_BYTES
from adpsgd_node.net.transport import Method, Stream, StreamMethod
from adpsgd_node.wire.relay import TICKET_BYTES, RelayJoin, encode_relay_join
from support.authority import Authority, key_file, keyed
from support.relay_group import Behind, RelayGroup
from support.virtual_clock import run_virtual

LARGE = bytes(range(256)) * 4096
"""A message of 1 MiB, which takes several parts."""

Scene = Callable[[RelayGroup, Behind, Behind], Coroutine[Any, Any, None]]


def play(scene: Scene, *relays: str, credentials: Credentials | None = None) -> None:
    """Run `scene` in virtual time with two nodes behind these relays."""

    async def run() -> None:
        group = RelayGroup(*(relays or ("r",)))
        await group.open()
        a, b = await group.add("a", "b", credentials=credentials)
        await scene(group, a, b)
        await group.close()

    run_virtual(run())


async def echoed(stream: Stream, message: bytes) -> bool:
    await stream.send(message)
    return await stream.receive() == message


@pytest.mark.parametrize("secure", [False, True])
def test_streams_and_calls_pass_through_the_relay(secure: bool, tmp_path: Path) -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        for message in (b"", b"hello", LARGE):
            assert await echoed(stream, message)
        await stream.end()
        assert await stream.receive() is None
        assert await b.transport.call(a.address, Method.SETTLE, b"?", timeout_s=1.0) == b"a ?"
        assert group.throttle.given > 2 * len(LARGE)
        assert (b"hello" in group.seen) is not secure

    play(scene, credentials=keyed(key_file(tmp_path)) if secure else None)


@pytest.mark.parametrize("secure", [False, True])
def test_a_relay_can_call_a_node_that_waits_there_even_while_leaving(secure: bool, tmp_path: Path) -> None:
    credentials = keyed(key_file(tmp_path)) if secure else None

    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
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

    play(scene, credentials=credentials)


def test_all_relays_that_leave_at_one_time_can_call_a_node() -> None:
    async def scene(group: RelayGroup, a: Behind, _: Behind) -> None:
        group.members = [each if each.outbound_only else replace(each, phase=Phase.DRAINING) for each in group.members]

        async def reach(caller: RelayedTransport) -> None:
            while True:
                with contextlib.suppress(UnreachableError):  # it waits at another relay
                    await caller.call(a.address, Method.SETTLE, b"?", timeout_s=RELAY_PATIENCE_S)
                    return
                await asyncio.sleep(1.0)  # until the next attempt

        async with asyncio.timeout(RELAY_PATIENCE_S):  # in virtual time
            await asyncio.gather(*(reach(group.caller(name)) for name in group.relays))

    play(scene, "r", "s", "t")


def test_a_call_of_the_relay_itself_breaks_with_the_other_node() -> None:
    async def scene(group: RelayGroup, a: Behind, _: Behind) -> None:
        stream = await group.caller("r").open(a.address, StreamMethod.EXCHANGE)
        assert await echoed(stream, b"before")
        group.network.crash(a.member.address)
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        with pytest.raises(UnreachableError, match="cannot reach nobody through another node"):
            await group.caller("r").open(Address("relay/nobody"), StreamMethod.EXCHANGE)

    play(scene)


@pytest.mark.parametrize("names", [("a", "b"), ("a", "x")])
def test_certificates_prove_both_names(names: tuple[str, str], tmp_path: Path) -> None:
    authority = Authority(tmp_path)

    async def run() -> None:
        group = RelayGroup("r")
        await group.open()
        (a,) = await group.add("a", credentials=authority.credentials(names[0]))
        (b,) = await group.add("b", credentials=authority.credentials(names[1]))
        if names[1] == "b":
            await a.transport.call(b.address, Method.SETTLE, b"?", timeout_s=1.0)
            assert b.callers is not None
            assert "a" in b.callers
        else:
            with pytest.raises(TransportError, match="not valid for 'b'"):
                await a.transport.call(b.address, Method.SETTLE, b"?", timeout_s=1.0)
        await group.close()

    run_virtual(run())


def test_both_may_call_at_once_and_again_and_again() -> None:
    async def scene(_: RelayGroup, a: Behind, b: Behind) -> None:
        for _number in range(5):
            streams = await asyncio.gather(
                a.transport.open(b.address, StreamMethod.EXCHANGE), b.transport.open(a.address, StreamMethod.EXCHANGE)
            )
            assert await asyncio.gather(*(echoed(stream, LARGE) for stream in streams)) == [True, True]
            await asyncio.gather(*(stream.end() for stream in streams))
            assert await asyncio.gather(*(stream.receive() for stream in streams)) == [None, None]

    play(scene)


def test_relay_that_dies_breaks_its_calls_and_another_one_takes_over() -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        assert await echoed(stream, b"before")
        group.network.crash(b.client.relays("b")[0].address)
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        await asyncio.sleep(1.0)  # b needs a moment to wait at the other relay
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"after")

    play(scene, "r", "s")


def test_waiting_node_that_restarts_is_called_again() -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        group.network.crash(b.member.address)
        b.calls.close()
        group.members = [each for each in group.members if each.name != "b"]
        (b,) = await group.add("b")
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"hello")

    play(scene)


def test_call_to_a_node_that_is_gone_fails_soon() -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        b.calls.close()
        group.network.crash(b.member.address)
        began = asyncio.get_running_loop().time()
        for _ in range(2):
            with pytest.raises(UnreachableError, match="cannot reach b through another node"):
                await a.transport.open(b.address, StreamMethod.EXCHANGE)
        assert asyncio.get_running_loop().time() - began < 1.5 * ANSWER_S, "the second refusal comes at once"

    play(scene)


def test_relay_holds_few_messages_for_a_slow_receiver() -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        b.reads.clear()
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        sending = asyncio.create_task(stream.send(16 * LARGE))
        await asyncio.sleep(SILENCE_S / 2)
        assert not sending.done()
        assert group.throttle.given < 10 * (PART_BYTES + 1000), "the network itself holds 8 messages for b"
        b.reads.set()
        assert await stream.receive() == 16 * LARGE

    play(scene)


def test_stranger_without_the_right_ticket_gets_nothing_and_disturbs_nobody() -> None:
    async def scene(group: RelayGroup, a: Behind, b: Behind) -> None:
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        relay = group.members[0].address
        for name in ("a", "c"):
            stranger = await group.network.transport(a.member.address).open(relay, StreamMethod.RELAY_CARRY)
            await stranger.send(encode_relay_join(RelayJoin(name, bytes(TICKET_BYTES))))
            with pytest.raises(StreamBrokenError):
                await stranger.receive()
        assert await echoed(stream, b"hello")

    play(scene)


def test_silent_call_ends_and_waiting_goes_on_for_hours() -> None:
    async def scene(_: RelayGroup, a: Behind, b: Behind) -> None:
        stream = await a.transport.open(b.address, StreamMethod.EXCHANGE)
        began = asyncio.get_running_loop().time()
        with pytest.raises(StreamBrokenError):
            await stream.receive()
        assert asyncio.get_running_loop().time() - began == pytest.approx(SILENCE_S, abs=1.0)
        await asyncio.sleep(100.5 * WAIT_S)
        assert await echoed(await a.transport.open(b.address, StreamMethod.EXCHANGE), b"hello")

    play(scene)


def test_other_methods_cannot_be_called_through_a_relay() -> None:
    async def scene(_: RelayGroup, a: Behind, b: Behind) -> None:
        with pytest.raises(TransportError):
            await a.transport.call(b.address, Method.JOIN, b"", timeout_s=1.0)

    play(scene)
