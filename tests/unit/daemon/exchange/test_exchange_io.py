"""What becomes of an exchange in mid-flight when its peer dies or its node drains, and what it leaves out."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from adpsgd_node.core.exchange.encoding import EIGHTH, EXACT, Encoding
from adpsgd_node.core.exchange.engine import DEAD_LIMIT_S
from adpsgd_node.core.exchange.frame import CodecName, DeclineReason, Outcome, ReconcileEnd, Role
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.ids import Address
from adpsgd_node.net.emulation import slowed
from support.exchange_cluster import ClusterNode, ExchangeCluster
from support.memory_net.network import LinkFault, MemoryNetwork
from support.virtual_clock import in_virtual_time

CHUNK_BYTES = 4096
CHUNKS = 40
DELAY_S = 0.1
CONFIG = ExchangeConfig(chunk_bytes=CHUNK_BYTES)
BANK = 700
"""Elements of a node's own buffer: it shares a chunk with running statistics, and has one of its own."""


async def _pair(chunks: int = CHUNKS) -> tuple[ExchangeCluster, ClusterNode, ClusterNode]:
    """Return two nodes so far apart that an exchange takes several round trips."""
    network = MemoryNetwork(1)
    network.set_fault(LinkFault(delay_min_s=DELAY_S, delay_max_s=DELAY_S))
    cluster = ExchangeCluster(elements=chunks * CHUNK_BYTES // 4, chunk_bytes=CHUNK_BYTES, config=CONFIG, seed=1)
    one, two = [await cluster.add(name, network.transport(Address(f"{name}:1"))) for name in ("one", "two")]
    return cluster, one, two


async def _cut_off_in_mid_exchange() -> tuple[ExchangeCluster, ClusterNode, ClusterNode]:
    """Return two nodes of which the first holds the second dead, in the middle of an exchange that it started."""
    cluster, one, two = await _pair()
    running = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(6 * DELAY_S)  # until it is in the middle
    cluster.gone.add(two.id)
    one.engine.peer_dead(two.id)
    assert (await running).outcome is Outcome.BROKEN
    return cluster, one, two


@in_virtual_time
async def test_the_death_of_a_peer_ends_an_exchange_that_is_still_connecting(monkeypatch) -> None:
    cluster, one, two = await _pair()
    with monkeypatch.context() as frozen:
        frozen.setattr(one.engine._transport, "open", lambda *_, **__: asyncio.Event().wait())
        running = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
        await asyncio.sleep(DELAY_S)  # until it connects
        one.engine.peer_dead(two.id)
        one.engine.peer_dead(two.id)
        assert (await asyncio.wait_for(running, DELAY_S)).outcome is Outcome.UNREACHABLE
    assert (await one.engine.initiate(two.id, two.address, EXACT)).outcome is Outcome.COMPLETE
    one.engine.peer_dead(two.id)
    await cluster.close()


@in_virtual_time
async def test_exchange_that_breaks_with_a_peer_whose_boot_is_over_is_abandoned_and_not_reconciled_for_ever() -> None:
    cluster, one, two = await _pair()
    running = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(6 * DELAY_S)  # until it is in the middle
    assert one.model_buffer.received.any(), "it is in the middle"
    cluster.gone.add(two.id)
    one.engine.peer_over(two.id)
    assert (await running).outcome is Outcome.BROKEN
    assert one.engine.unreconciled == 0
    assert one.reconciled == {ReconcileEnd.ABANDONED: 1}
    await cluster.close()


@in_virtual_time
async def test_node_whose_exchanges_must_not_overlap_waits_for_that_of_a_peer() -> None:
    cluster, one, two = await _pair()
    running = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(6 * DELAY_S)  # until it is in the middle
    await two.engine.wait_for_others()
    assert two.engine.inbound, "it waits although they may overlap"
    two.engine.one_at_a_time = True
    await two.engine.wait_for_others()
    assert not two.engine.inbound
    assert (await running).outcome is Outcome.COMPLETE
    await cluster.close()


@in_virtual_time
async def test_exchange_that_breaks_with_a_peer_held_dead_waits_for_it() -> None:
    cluster, one, _ = await _cut_off_in_mid_exchange()
    assert one.engine.unreconciled == 1
    cluster.gone.clear()
    assert await cluster.reconcile(60.0)
    assert one.reconciled == {ReconcileEnd.SETTLED: 1}
    assert cluster.drift() <= 1e-6
    await cluster.close()


@in_virtual_time
async def test_initiator_that_gave_reconciling_up_is_not_turned_away_for_ever() -> None:
    cluster, one, two = await _cut_off_in_mid_exchange()
    await asyncio.sleep(DEAD_LIMIT_S + 10)  # until the first has given up
    assert one.reconciled == {ReconcileEnd.ABANDONED: 1}
    assert two.engine.unreconciled == 1
    cluster.gone.clear()
    assert (await one.engine.initiate(two.id, two.address, EXACT)).outcome is Outcome.COMPLETE
    assert two.reconciled == {ReconcileEnd.EVICTED: 1}
    assert two.engine.unreconciled == 0
    initiated, responded = cluster.kept(Role.INITIATOR), cluster.kept(Role.RESPONDER)
    assert initiated[ExchangeKey(one.id, 2)] == responded[ExchangeKey(one.id, 2)] == CHUNKS
    await cluster.close()


@pytest.mark.parametrize(("coding", "fraction"), [(EXACT, 0.05), (Encoding(CodecName.BF16, bits=4), 1.0)])
@in_virtual_time
async def test_whole_models_have_the_time_they_need_after_exchanges_that_carried_less(
    coding: Encoding, fraction: float
) -> None:
    network = MemoryNetwork(1)
    elements, seconds = CHUNKS * CHUNK_BYTES // 4, 50.0
    cluster = ExchangeCluster(elements=elements, chunk_bytes=CHUNK_BYTES, config=CONFIG, seed=1)
    one, two = [
        await cluster.add(name, slowed(network.transport(Address(f"{name}:1")), bytes_per_s=4 * elements / seconds))
        for name in ("one", "two")
    ]
    two.model_buffer.live[:] = 1.01 * one.model_buffer.live  # close enough for codes from the second exchange on
    for _ in range(30):
        report = await one.engine.initiate(two.id, two.address, coding, fraction=fraction)
        assert report.outcome is Outcome.COMPLETE, report.cause
    assert report.seconds < seconds / 4
    for initiator, responder in ((one, two), (two, one)):
        whole = await initiator.engine.initiate(responder.id, responder.address, EXACT)
        assert whole.outcome is Outcome.COMPLETE, whole.cause
        assert whole.seconds >= seconds
    await cluster.close()


@in_virtual_time
async def test_small_models_take_a_round_trip_less_with_a_peer_that_is_known() -> None:
    cluster, one, two = await _pair(chunks=1)
    reports = [await one.engine.initiate(two.id, two.address, EXACT) for _ in range(3)]
    assert {report.outcome for report in reports} == {Outcome.COMPLETE}
    assert [report.seconds for report in reports] == pytest.approx([5 * DELAY_S, 3 * DELAY_S, 3 * DELAY_S])
    assert cluster.drift() <= 1e-6
    await cluster.close()


@in_virtual_time
async def test_chunk_that_nobody_may_have_taken_is_reconciled() -> None:
    cluster, one, two = await _pair(chunks=1)
    await one.engine.initiate(two.id, two.address, EXACT)
    running = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(1.5 * DELAY_S)  # it has averaged, and its answer is under way
    one.engine.peer_dead(two.id)
    assert (await running).outcome is Outcome.BROKEN
    assert await cluster.reconcile(60.0)
    assert one.reconciled == {ReconcileEnd.SETTLED: 1}
    assert cluster.drift() <= 1e-6
    await cluster.close()


async def _unreconciled() -> tuple[MemoryNetwork, ExchangeCluster, ClusterNode, ClusterNode]:
    """Return two nodes, of which the first cannot reconcile a broken exchange with the second."""
    network, config = MemoryNetwork(5), ExchangeConfig(chunk_bytes=CHUNK_BYTES, window=5)
    cluster = ExchangeCluster(elements=CHUNK_BYTES * 2, chunk_bytes=CHUNK_BYTES, config=config, seed=5)
    one, two = [await cluster.add(f"n{n}", network.transport(Address(f"n{n}:1"))) for n in range(2)]
    network.set_fault(LinkFault(delay_max_s=0.01, reset_at=7, call_loss=1.0))
    report = await one.engine.initiate(two.id, two.address, EXACT)
    assert (report.outcome, report.moved) == (Outcome.BROKEN, True)
    return network, cluster, one, two


@in_virtual_time
async def test_a_responder_waits_until_its_initiator_has_said_what_it_applied() -> None:
    network, cluster, _, two = await _unreconciled()
    assert not await two.engine.drain(20.0), "the initiator could not settle yet"
    assert cluster.drift() > 1e-6, "what is applied on one side only would stay so, were it to leave now"
    network.set_fault(LinkFault())
    assert await two.engine.drain(20.0)
    assert cluster.drift() < 1e-6
    await cluster.close()


@in_virtual_time
async def test_nobody_waits_for_one_that_is_gone() -> None:
    _, cluster, one, two = await _unreconciled()
    cluster.gone.update((one.id, two.id))
    async with asyncio.timeout(100.0):
        assert await one.engine.drain(1000.0)
        assert await two.engine.drain(1000.0)
    await cluster.close()


@in_virtual_time
async def test_one_that_drains_declines_but_may_still_initiate() -> None:
    network, cluster, one, two = await _unreconciled()
    network.set_fault(LinkFault())
    assert await cluster.reconcile(20.0)
    one.engine.closed = False
    assert (two.engine.initiating, two.engine.running) == (False, 0)
    assert (await one.engine.initiate(two.id, two.address, EXACT)).decline.reason is DeclineReason.STOPPING
    assert (await two.engine.initiate(one.id, one.address, EXACT)).outcome is Outcome.COMPLETE
    await cluster.close()


@pytest.mark.parametrize(
    "coding", [Encoding(CodecName.FP32), Encoding(CodecName.BF16), Encoding(CodecName.FP32, 8)], ids=str
)
@pytest.mark.parametrize("averaging_all", [(), ("two",), ("one", "two")])
@in_virtual_time
async def test_both_sides_leave_own_buffers_out_unless_one_averages_all(
    coding: Encoding, averaging_all: tuple[str, ...]
) -> None:
    network = MemoryNetwork(1)
    cluster = ExchangeCluster(elements=2000, chunk_bytes=CHUNK_BYTES, config=CONFIG, seed=1, bank=BANK)
    one, two = [
        await cluster.add(name, network.transport(Address(f"{name}:1")), averages_all=name in averaging_all)
        for name in ("one", "two")
    ]
    first, second = cluster.bank(one), cluster.bank(two)
    for _ in range(6):
        await one.engine.initiate(two.id, two.address, coding)
        await two.engine.initiate(one.id, one.address, coding)
    bank = [cluster.bank(node) for node in (one, two)]
    if averaging_all:
        assert np.allclose(bank[0], bank[1], atol=0.05)
    else:
        assert np.array_equal(bank[0], first)
        assert np.array_equal(bank[1], second)
        assert one.reports[-1].distance < 0.02, "it counts only what is averaged"
    rest = 2000 + BANK
    assert np.allclose(one.view()[:rest], two.view()[:rest], atol=0.05)
    assert cluster.drift() < 1e-6
    await cluster.close()


async def _exchange_s(window: int | None) -> float:
    """Return the virtual time of a second exchange over a link with a long round trip."""
    network, config = MemoryNetwork(5), ExchangeConfig(chunk_bytes=CHUNK_BYTES, window=window)
    cluster = ExchangeCluster(elements=CHUNK_BYTES * 24, chunk_bytes=CHUNK_BYTES, config=config, seed=5)
    one, two = [await cluster.add(f"n{n}", network.transport(Address(f"n{n}:1"))) for n in range(2)]
    network.set_fault(LinkFault(delay_max_s=0.05))
    await one.engine.initiate(two.id, two.address, EXACT)
    began = asyncio.get_running_loop().time()
    assert (await one.engine.initiate(two.id, two.address, EXACT)).outcome is Outcome.COMPLETE
    seconds = asyncio.get_running_loop().time() - began
    await cluster.close()
    return seconds


@in_virtual_time
async def test_a_window_of_six_is_kept_where_the_default_grows() -> None:
    assert await _exchange_s(6) > 1.5 * await _exchange_s(None)


class Busy(Throttle):
    """The limits of a node whose script keeps all processors busy."""

    async def turn(self) -> None:
        await asyncio.sleep(0.5)

    turn_to_answer = turn

    def free(self) -> bool:
        return False


@in_virtual_time
async def test_busy_processors_delay_a_small_exchange_once_and_do_not_make_its_link_look_slow() -> None:
    network, config = MemoryNetwork(1), ExchangeConfig()
    cluster = ExchangeCluster(elements=280_000, chunk_bytes=config.chunk_bytes, config=config, seed=1)
    one, two = [await cluster.add(name, network.transport(Address(f"{name}:1")), throttle=Busy()) for name in "ab"]
    report = await one.engine.initiate(two.id, two.address, EIGHTH)
    assert report.outcome is Outcome.COMPLETE
    assert report.seconds - report.transfer_s == pytest.approx(0.5, abs=0.05)
    assert report.transfer_s < 0.25
    await cluster.close()


@in_virtual_time
async def test_a_busy_responder_measures_its_change_before_its_wait_and_gets_values_from_after_it() -> None:
    network, config, loop = MemoryNetwork(1), ExchangeConfig(), asyncio.get_running_loop()
    cluster = ExchangeCluster(elements=1000, chunk_bytes=config.chunk_bytes, config=config, seed=1)
    one = await cluster.add("a", network.transport(Address("a:1")))
    two = await cluster.add("b", network.transport(Address("b:1")), throttle=(throttle := Throttle()))
    await one.engine.initiate(two.id, two.address, EXACT)
    throttle.turn_to_answer = Busy().turn
    await one.engine.initiate(two.id, two.address, EXACT)

    measured_at = []
    two.engine._context = replace(two.engine._context, signal=lambda _: measured_at.append(loop.time()) or GainSignal())
    began, exchange = loop.time(), asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(0.25)  # the responder is still waiting
    one.step(np.random.default_rng(0), 1.0)
    await exchange
    assert measured_at == [pytest.approx(began, abs=0.1)]
    for node in (one, two):
        node.apply_deltas.apply_deltas()
    np.testing.assert_allclose(one.model_buffer.live, two.model_buffer.live, atol=1e-5)
    await cluster.close()
