"""What the daemon does for membership beyond the machine: packets for those that nobody can dial, and look-ups."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from itertools import chain, repeat
from unittest.mock import AsyncMock

import pytest

from adpsgd_node.core.membership import Identity, Member, MembershipConfig, MemberState, Packet, Phase, Swim
from adpsgd_node.core.membership.packet import Ack, JoinResponse, Ping, Refusal, RefusalReason
from adpsgd_node.daemon.membership.membership_io import MembershipCallbacks, MembershipIo, Returning
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.membership.routes import Routes
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.errors import AdpsgdError, NameInUseError, RunMismatchError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.net.transport import Method
from adpsgd_node.settings.address import parse_seed
from adpsgd_node.wire import limits
from adpsgd_node.wire.membership import decode_deliver_response, decode_packet, encode_join_response, encode_packet
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import in_virtual_time

PATIENCE_S = 20.0
RUN = RunId("run")
QUICK = MembershipConfig(
    probe_interval_s=0.02,
    ack_timeout_s=0.1,
    indirect_timeout_s=0.1,
    minimum_suspicion_s=0.1,
    suspicion_max_factor=1.0,
    sync_interval_s=0.1,
)


def fault(name: str, error: BaseException) -> None:
    raise AssertionError(name) from error


class Station:
    """One node's membership on the in-memory network."""

    def __init__(
        self,
        network: MemoryNetwork,
        name: str,
        *seeds: str,
        outbound_only: bool = False,
        lookup: object = None,
        run: RunId = RUN,
        earlier: tuple[str, ...] = (),
        boot: int = 1,
        address: str = "",
    ) -> None:
        self.address = Address(address or f"{name}:1")
        self.id = NodeId(name, boot)
        self.tasks = Tasks(fault)
        self.fatal: Callable[[AdpsgdError], None] = lambda error: fault("fatal", error)
        self.ghosts: list[Member] = []
        self.packets: list[Packet] = []
        self.transport = network.transport(Address(f"{name}:{boot}"))
        resolver = SeedResolver([parse_seed(seed) for seed in seeds], random.Random(1), lookup)  # type: ignore[arg-type]
        swim = Swim(
            Identity(id=self.id, address=self.address, run_id=run, outbound_only=outbound_only),
            QUICK,
            random.Random(name),
            seeds=resolver.plain,
            resolving=resolver.needed,
        )
        callbacks = MembershipCallbacks(
            changed=lambda member, before: self.changed.set(),
            joined=lambda: None,
            progressed=lambda: None,
            rejected=lambda reason: None,
            fatal=lambda error: self.fatal(error),
            newer_boot_known=self.ghosts.append,
        )
        self.changed = asyncio.Event()
        returning = Returning(
            members=lambda: [*map(Address, earlier)], objection=AsyncMock(return_value=""), accepts=lambda *_: True
        )
        self.io = MembershipIo(
            swim, Routes(self.transport, self.tasks), self.tasks, callbacks, 0.0, resolver, returning=returning
        )

    async def start(self) -> None:
        await self.transport.serve({Method.DELIVER: self._deliver, Method.JOIN: self.io.join}, {})
        self.io.start()

    async def _deliver(self, data: bytes) -> bytes:
        self.packets.append(decode_packet(data))
        return await self.io.deliver(data)

    async def sees(self, *names: str) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while [member.name for member in self.io.swim.live()] != list(names):
                self.changed.clear()
                await self.changed.wait()


async def stop(*stations: Station) -> None:
    for station in stations:
        station.io.close()
        await station.tasks.cancel()
        await station.transport.close(grace_s=0.0)


def packet(name: str, *, outbound_only: bool) -> bytes:
    source = Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.IDLE, outbound_only)
    ping = Ping(7, NodeId("a", 1))
    return encode_packet(Packet(protocol=PROTOCOL_VERSION, run_id=RUN, source=source, body=ping, call_back=True))


@in_virtual_time
async def test_caller_that_nobody_can_dial_hears_its_ack_in_the_answer_and_others_are_called() -> None:
    a = Station(MemoryNetwork(), "a")
    await a.start()
    [answer] = decode_deliver_response(await a.io.deliver(packet("hidden", outbound_only=True)))
    assert answer.body == Ack(7)
    assert len(a.tasks) == 0, "it was called all the same"
    assert await a.io.deliver(packet("open", outbound_only=False)) == b""
    assert len(a.tasks) == 1
    await stop(a)


@in_virtual_time
async def test_a_node_whose_seed_is_gone_joins_through_its_earlier_members_and_survives_their_refusals() -> None:
    network, gone = MemoryNetwork(), [f"gone{number}:1" for number in range(10)]
    stranger, c = Station(network, "stranger", run=RunId("other")), Station(network, "c")
    b = Station(network, "b", "a:1", earlier=(*gone, "stranger:1", "c:1"))
    await stranger.start()
    await b.start()
    await asyncio.sleep(PATIENCE_S)  # virtual time, in which only the stranger answers
    assert not b.io.swim.joined
    await c.start()
    await b.sees("b", "c")
    assert b.io.swim.joined
    await stop(b, c, stranger)


@in_virtual_time
async def test_probe_is_one_call_as_the_ack_comes_with_the_response() -> None:
    network = MemoryNetwork()
    a, b = Station(network, "a"), Station(network, "b", "a:1")
    await a.start()
    await b.start()
    await asyncio.sleep(2.0)
    assert sum(isinstance(each.body, Ping) for each in a.packets) > 50
    assert sum(isinstance(each.body, Ack) for each in a.packets) < 5
    assert (a.io.swim.health, a.io.swim.self_member.incarnation, b.io.swim.self_member.incarnation) == (0, 0, 0)
    await stop(a, b)


@in_virtual_time
async def test_node_that_no_peer_has_called_lately_asks_for_a_call_back() -> None:
    network = MemoryNetwork()
    a, b = Station(network, "a"), Station(network, "b", "a:1")
    await a.start()
    b.io.start()  # it serves nothing, as with a wrong address
    await asyncio.sleep(2.0)
    pings = [each.call_back for each in a.packets if isinstance(each.body, Ping)]
    assert pings[:4] == [False, False, True, True]
    await stop(a, b)


@in_virtual_time
async def test_node_that_nobody_can_dial_takes_part_and_hears_who_leaves_by_its_own_calls_alone() -> None:
    network = MemoryNetwork()
    a, b = Station(network, "a"), Station(network, "b", "a:1")
    hidden, called = Station(network, "hidden", "a:1", outbound_only=True), AsyncMock(return_value=b"")
    await a.start()
    await b.start()
    await hidden.transport.serve({Method.DELIVER: called, Method.JOIN: called}, {})
    hidden.io.start()
    for station in (a, b, hidden):
        await station.sees("a", "b", "hidden")
    await stop(b)
    for station in (a, hidden):
        await station.sees("a", "hidden")
    await a.io.leave(PATIENCE_S, PATIENCE_S)
    assert a.io.swim.uninformed_count == 0
    await hidden.sees("hidden")
    assert [member.state for member in hidden.io.swim.members() if member.name == "a"] == [MemberState.LEFT]
    called.assert_not_called()
    await stop(a, hidden)


@in_virtual_time
async def test_one_that_lies_about_anothers_lives_silences_nobody() -> None:
    network = MemoryNetwork()
    stations = a, b, c = [Station(network, name, *seeds) for name, *seeds in (("a",), ("b", "a:1"), ("c", "a:1"))]
    for station in stations:
        await station.start()
    for station in stations:
        await station.sees("a", "b", "c")
    known = b.io.swim.self_member
    lies = [
        replace(known, id=NodeId("b", 2), state=MemberState.DEAD),
        replace(known, incarnation=limits.MAX_INCARNATION, state=MemberState.DEAD),
        replace(known, id=NodeId("b", 3), state=MemberState.LEFT, incarnation=limits.MAX_INCARNATION),
    ]
    liar = Member(NodeId("liar", 1), Address("liar:1"), 0, MemberState.ALIVE, Phase.IDLE, outbound_only=True)
    for _ in range(3):
        for station in stations:
            news = Packet(protocol=PROTOCOL_VERSION, run_id=RUN, source=liar, updates=tuple(lies))
            await station.io.deliver(encode_packet(news))
        await asyncio.sleep(4 * QUICK.minimum_suspicion_s)  # whoever is suspected has refuted, or is dead
        for station in (a, c):
            assert station.io.swim.live()[1].id == b.id
            assert station.io.address_of(b.id) == b.address
    assert b.io.swim.self_member.incarnation < 100
    assert b.ghosts == []
    await stop(*stations)


async def with_outbound_only_node(network: MemoryNetwork, others: str) -> tuple[list[Station], Station]:
    """Start nodes that can be called, and then the outbound-only node x."""
    stations = [Station(network, name, "a:1") for name in others]
    for station in stations:
        await station.start()
    first = Station(network, "x", "a:1", outbound_only=True, boot=2, address="0.0.0.0:7400")
    first.io.start()
    for station in stations:
        await station.sees(*others, "x")
    return stations, first


async def error_of(station: Station) -> AdpsgdError:
    errors: asyncio.Queue[AdpsgdError] = asyncio.Queue()
    station.fatal = errors.put_nowait
    return await asyncio.wait_for(errors.get(), 3 * PATIENCE_S)


@pytest.mark.parametrize("others", ["a", "abcde"])
@pytest.mark.parametrize(("boot", "address"), [(3, "0.0.0.0:7400"), (1, "0.0.0.0:7400"), (3, "10.0.0.2:7400")])
@in_virtual_time
async def test_second_outbound_only_node_of_one_name_is_refused(others: str, boot: int, address: str) -> None:
    network = MemoryNetwork()
    stations, first = await with_outbound_only_node(network, others)
    second = Station(network, "x", "a:1", outbound_only=True, boot=boot, address=address)
    second.io.start()
    error = await error_of(second)
    assert isinstance(error, NameInUseError)
    assert "another --name" in str(error)
    assert not second.io.swim.joined
    await stop(second)
    await asyncio.sleep(4 * QUICK.minimum_suspicion_s)
    assert all(station.io.address_of(first.id) for station in stations)
    await stop(*stations, first)


@in_virtual_time
async def test_outbound_only_node_that_was_killed_gets_its_name_back() -> None:
    network = MemoryNetwork()
    (a,), first = await with_outbound_only_node(network, "a")
    await stop(first)
    again = Station(network, "x", "a:1", outbound_only=True, boot=3, address=first.address)
    again.io.start()
    await again.sees("a", "x")
    assert a.io.address_of(again.id)
    await stop(a, again)


@in_virtual_time
async def test_outbound_only_node_ends_if_another_took_its_name_while_it_was_cut_off() -> None:
    network = MemoryNetwork()
    (a,), first = await with_outbound_only_node(network, "a")
    network.cut(Address("x:2"), a.address)
    await a.sees("a")
    second = Station(network, "x", "a:1", outbound_only=True, boot=3, address=first.address)
    second.io.start()
    await a.sees("a", "x")
    network.heal(Address("x:2"), a.address)
    assert isinstance(await error_of(first), NameInUseError)
    assert a.io.address_of(second.id)
    await stop(a, first, second)


@in_virtual_time
async def test_leaving_does_not_wait_for_ever_for_one_that_does_not_call() -> None:
    a = Station(MemoryNetwork(), "a")
    await a.start()
    await a.io.deliver(packet("hidden", outbound_only=True))
    await a.io.leave(PATIENCE_S, 0.05)
    assert a.io.swim.uninformed_count == 1
    await stop(a)


@in_virtual_time
async def test_seeds_that_are_names_are_looked_up_until_one_leads_to_the_run() -> None:
    network, lookup = MemoryNetwork(), AsyncMock(side_effect=chain([[], []], repeat([Address("a:1")])))
    a, b = Station(network, "a"), Station(network, "b", "dns+a://somewhere:1", lookup=lookup)
    await a.start()
    await b.start()
    await b.sees("a", "b")
    await stop(a, b)


@in_virtual_time
async def test_a_node_that_another_new_one_admits_ends_at_once_if_a_seed_trains_with_another_protocol() -> None:
    network, errors = MemoryNetwork(), list[AdpsgdError]()
    old = Member(NodeId("old", 1), Address("old:1"), 0, MemberState.ALIVE, Phase.TRAINING)
    answer = encode_join_response(JoinResponse(refusal=Refusal(RefusalReason.PROTOCOL, ""), source=old, protocol=1))
    await network.transport(old.address).serve({Method.JOIN: AsyncMock(return_value=answer)}, {})
    a, b = Station(network, "a"), Station(network, "b", "a:1", "old:1")
    b.fatal = errors.append
    await a.start()
    await b.start()
    await asyncio.sleep(QUICK.reconnect_interval_s / 4)  # virtual time, before the seeds are asked again in any case
    assert b.io.swim.joined
    assert [type(error) for error in errors] == [RunMismatchError]
    await stop(a, b)
