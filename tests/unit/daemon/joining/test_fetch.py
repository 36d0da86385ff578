"""A joiner gets the whole model whatever becomes of single donors, and says why when it cannot."""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from adpsgd_node.core.joining.fetch import FetchConfig
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.relay import PAUSE_S, call_address
from adpsgd_node.daemon.joining.donor import BLOCK_BYTES, BURST_S, MAX_FETCHES
from adpsgd_node.errors import SchemaMismatchError, StreamBrokenError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, RunId
from adpsgd_node.net.transport import BUFFERED_BYTES, StreamMethod, time_limit_s
from adpsgd_node.wire.model import (
    FetchChunk,
    FetchFrame,
    FetchHeader,
    FetchRequest,
    FetchTrailer,
    decode_fetch,
    encode_fetch,
)
from support.donor_group import RUN, DonorGroup, counted, layout_of
from support.memory_net.fault import LinkFault
from support.virtual_clock import in_virtual_time

CHUNK_BYTES = 4096
CHUNKS = 120
RATE = 20 * CHUNK_BYTES
"""Bytes a second that a donor gives here: 20 chunks."""
WINDOW = FetchConfig().window


def group_of(chunks: int = CHUNKS) -> DonorGroup:
    return DonorGroup(elements=chunks * CHUNK_BYTES // 4, chunk_bytes=CHUNK_BYTES)


def now() -> float:
    return asyncio.get_running_loop().time()


def leaves_no_fetch(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Decorate a test to run in virtual time; every task that fetches must have ended when the test has."""

    @functools.wraps(test)
    async def whole(**arguments: object) -> None:
        await test(**arguments)
        await asyncio.sleep(0)  # lets the others run
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("fetch chunks")]

    return in_virtual_time(whole)


async def fetched(group: DonorGroup, **options: Any) -> list[str]:
    """Let a new node fetch the model; return the name of the donor of each chunk."""
    fetcher, model_buffer, _ = group.joiner(**options)
    await fetcher.fetch(group.members, model_buffer)
    return group.sources(model_buffer)


@leaves_no_fetch
async def test_the_whole_model_comes_from_several_donors_in_a_share_of_the_time() -> None:
    group = group_of()
    for _ in range(3):
        await group.add(RATE)
    fetcher, model_buffer, metrics = group.joiner()
    donor = await fetcher.fetch(group.members, model_buffer)
    assert donor in [member.id for member in group.members]
    sources = group.sources(model_buffer)
    assert set(sources) == {"n0", "n1", "n2"}
    assert now() < 1.5 * CHUNKS / 20 / 3
    assert counted(metrics, "adpsgd_model_bytes_fetched_total") == CHUNKS * CHUNK_BYTES
    given = sum(counted(giver.metrics, "adpsgd_model_bytes_given_total") for giver in group.givers)
    assert given < (CHUNKS + 3 * WINDOW) * CHUNK_BYTES


@leaves_no_fetch
async def test_what_a_donor_has_not_applied_yet_is_given_too() -> None:
    group = group_of(3)
    giver = await group.add()
    giver.model_buffer.add_delta(1, np.ones(CHUNK_BYTES // 4, np.float32))
    fetcher, model_buffer, _ = group.joiner()
    await fetcher.fetch(group.members, model_buffer)
    start, stop = group.layout.chunks[1]
    np.testing.assert_allclose(model_buffer.live[start:stop], giver.model_buffer.live[start:stop] + 1, rtol=1e-6)


@pytest.mark.parametrize("at_once", [1, 3])
@leaves_no_fetch
async def test_a_donor_that_dies_half_way_costs_less_than_a_window_again(at_once: int) -> None:
    group = group_of()
    dying, *others = [await group.add(RATE) for _ in range(3)]
    share = CHUNKS // 2 if at_once == 1 else CHUNKS // 8

    def die(given: int) -> None:
        if given == share:
            group.network.crash(dying.member.address)

    dying.on_chunk = die
    fetcher, model_buffer, metrics = group.joiner(at_once)
    await fetcher.fetch(group.members, model_buffer)
    sources = group.sources(model_buffer)
    assert sources.count("n0") > share - WINDOW, "what had come from the dead donor is kept"
    assert "" not in sources
    assert sources.count("n1") > 0
    # Whatever any donor sent beyond one model was sent again.
    sent = sum(len(giver.given) for giver in (dying, *others))
    assert sent - CHUNKS < WINDOW
    assert counted(metrics, "adpsgd_refetched_chunks_total") == 0


@leaves_no_fetch
async def test_streams_that_keep_breaking_are_taken_up_where_they_broke() -> None:
    group = group_of(40)
    giver = await group.add()
    group.network.set_fault(LinkFault(reset_at=6))
    fetcher, model_buffer, _ = group.joiner()
    assert await fetcher.fetch(group.members, model_buffer) == giver.member.id
    assert set(group.sources(model_buffer)) == {"n0"}
    assert len(giver.headers) > 5


def corrupted(frame: FetchFrame) -> FetchFrame:
    if isinstance(frame, FetchChunk) and frame.index % 7 == 3:
        return replace(frame, data=bytes([frame.data[0] ^ 1]) + bytes(frame.data[1:]))
    return frame


def misplaced(frame: FetchFrame) -> FetchFrame:
    return replace(frame, index=frame.index + 1) if isinstance(frame, FetchChunk) else frame


def shortened(frame: FetchFrame) -> FetchFrame:
    return replace(frame, data=frame.data[4:]) if isinstance(frame, FetchChunk) else frame


def wrong_end(frame: FetchFrame) -> FetchFrame:
    return FetchTrailer(frame.crc32 ^ 1) if isinstance(frame, FetchTrailer) else frame


def endless(frame: FetchFrame) -> FetchFrame:
    return FetchChunk(0, 0, b"") if isinstance(frame, FetchTrailer) else frame


def headless(frame: FetchFrame) -> FetchFrame | None:
    return frame if isinstance(frame, FetchChunk | FetchTrailer) else None


@pytest.mark.parametrize(
    ("tamper", "complaint"),
    [
        (corrupted, "fails its checksum"),
        (misplaced, "expected chunk 0, got another frame"),
        (shortened, "bytes, not 4096"),
        (wrong_end, "do not match their checksum"),
        (endless, "do not match their checksum"),
        (headless, "expected FetchHeader, got FetchChunk"),
    ],
)
@leaves_no_fetch
async def test_a_donor_that_sends_what_is_wrong_is_dropped_and_named(
    tamper: Any, complaint: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "adpsgd_node")
    group = group_of()
    liar, _ = await group.add(RATE), await group.add(RATE)
    liar.tamper = tamper
    fetcher, model_buffer, _ = group.joiner()
    honest = group.members[1].id
    assert await fetcher.fetch(group.members, model_buffer) == honest or tamper in (wrong_end, endless)
    assert "" not in group.sources(model_buffer)
    dropped = [record.fields for record in caplog.records if "stopped copying the run's model" in record.getMessage()]  # type: ignore[attr-defined]
    assert [str(fields["donor"]) for fields in dropped] == ["n0#1"]
    assert complaint in dropped[0]["why"]


@leaves_no_fetch
async def test_values_that_are_not_finite_are_not_taken() -> None:
    group = group_of(20)
    giver = await group.add()
    giver.model_buffer.live[-1] = math.nan
    fetcher, model_buffer, _ = group.joiner()
    with pytest.raises(StreamBrokenError, match=r"n0: has NaN or infinity in its parameters"):
        await fetcher.fetch(group.members, model_buffer)
    assert np.isfinite(model_buffer.live).all()


@leaves_no_fetch
async def test_a_donor_that_gives_its_model_up_stops_giving() -> None:
    group = group_of(40)
    failing, _ = await group.add(RATE), await group.add(RATE)
    failing.on_chunk = lambda given: setattr(failing, "has_model", given < 5)
    assert (await fetched(group, donors=1)).count("n1") == 35
    assert len(failing.given) == 5


@leaves_no_fetch
async def test_when_all_donors_are_gone_each_is_named_with_its_reason() -> None:
    group = group_of()
    liar, dying = await group.add(RATE), await group.add(RATE)
    liar.tamper = corrupted
    dying.on_chunk = lambda given: group.network.crash(dying.member.address) if given == 10 else None
    with pytest.raises(StreamBrokenError, match=r"n0: sent .*\(chunk 3 fails.*; n1: .*3 times in a row"):
        await fetched(group)


@pytest.mark.parametrize("kind", ["silent", "away"])
@pytest.mark.parametrize("after", [CHUNKS // 3, CHUNKS // 2], ids=["in a range", "at its end"])
@leaves_no_fetch
async def test_a_copy_from_an_outbound_only_donor_goes_on_after_an_interruption(kind: str, after: int) -> None:
    group = group_of()
    giver = await group.add(RATE, outbound_only=True)
    network, link = group.network, (call_address(giver.member), Address("joiner-1:1"))

    def interrupt(given: int) -> None:
        if given != after:
            return
        later = asyncio.get_running_loop().call_later
        if kind == "silent":
            network.set_fault(LinkFault(delay_min_s=25.0, delay_max_s=25.0), *link)
            later(1.0, network.set_fault, LinkFault(), *link)
        else:
            network.set_fault(LinkFault(reset_at=0))  # for new streams
            network.break_streams()
            later(2 * PAUSE_S, network.set_fault, LinkFault())

    giver.on_chunk = interrupt
    assert set(await fetched(group)) == {"n0"}
    assert len(giver.given) - CHUNKS < 2 * WINDOW, "what had arrived is not sent again"


@leaves_no_fetch
async def test_a_donor_of_another_chunk_size_is_a_mismatch_that_names_the_fix() -> None:
    group = group_of(8)
    await group.add(layout=layout_of(8 * CHUNK_BYTES // 4, 2 * CHUNK_BYTES))
    fetcher, model_buffer, _ = group.joiner()
    with pytest.raises(SchemaMismatchError, match="with --chunk-bytes 4096, but n0 with --chunk-bytes 8192"):
        await fetcher.fetch(group.members, model_buffer)
    await group.add()
    assert (await fetcher.fetch(group.members, model_buffer)).name == "n1", "others may fit"


@pytest.mark.parametrize(
    ("change", "why"),
    [({"has_model": False}, "no model to send"), ({"phase": Phase.DRAINING}, "is leaving")],
)
@leaves_no_fetch
async def test_a_donor_that_has_nothing_to_give_is_not_asked_again(change: dict[str, Any], why: str) -> None:
    group = group_of(8)
    giver = await group.add()
    vars(giver).update(change)
    with pytest.raises(StreamBrokenError, match=why):
        await fetched(group)
    assert len(giver.headers) == 1


@leaves_no_fetch
async def test_a_donor_of_another_run_is_not_asked_again() -> None:
    group = group_of(8)
    giver = await group.add()
    with pytest.raises(StreamBrokenError, match="run 'other' was asked for, but n0 trains run 'test'"):
        await fetched(group, run=RunId("other"))
    assert counted(giver.metrics, 'adpsgd_fetches_total{outcome="refused"}') == 1


@leaves_no_fetch
async def test_more_joiners_than_a_donor_serves_wait_their_turn_and_all_are_served() -> None:
    group = group_of(60)
    giver = await group.add(RATE)
    assert await asyncio.gather(*(fetched(group) for _ in range(4))) == [["n0"] * 60] * 4
    refused = [header for header in giver.headers if header.refusal is not None]
    assert refused
    assert counted(giver.metrics, 'adpsgd_fetches_total{outcome="busy"}') == len(refused)
    # Two ranges of 30 chunks are under way at 20 a second: 3 s, told when the third joiner asks.
    assert refused[0].retry_after_ms == pytest.approx(3000, rel=0.1)
    assert len(giver.given) == 4 * 60
    assert now() == pytest.approx(4 * 60 / 20, rel=0.25), "the budget is neither exceeded nor left unused"


@leaves_no_fetch
async def test_all_fetches_of_a_donor_share_one_budget() -> None:
    group = group_of(200)
    giver = await group.add(RATE)
    times: list[float] = []
    giver.on_chunk = lambda _: times.append(now())
    await asyncio.gather(*(fetched(group) for _ in range(MAX_FETCHES)))
    for first in range(0, len(times), 7):
        for last in range(first, len(times), 7):
            allowed = RATE * (times[last] - times[first] + BURST_S) + MAX_FETCHES * CHUNK_BYTES
            assert (last - first) * CHUNK_BYTES <= allowed * 1.001
    assert times[-1] == pytest.approx(len(times) / 20, rel=0.05)


@pytest.mark.parametrize("chunks", [(8, 0), (8, 1), (7, 2), (0, 9)])
@leaves_no_fetch
async def test_a_range_beyond_the_model_is_refused_for_good(chunks: tuple[int, int]) -> None:
    group = group_of(8)
    giver = await group.add()
    stream = await group.network.transport(Address("asker:1")).open(giver.member.address, StreamMethod.FETCH)
    await stream.send(encode_fetch(FetchRequest(PROTOCOL_VERSION, RUN, group.layout.schema, *chunks)))
    header = decode_fetch(await stream.receive() or b"")
    assert isinstance(header, FetchHeader)
    assert header.refusal is not None
    assert "n0 has only 8" in header.refusal.detail
    assert (header.chunk_count, header.chunk_bytes, header.retry_after_ms) == (8, CHUNK_BYTES, 0)
    assert await stream.receive() is None


@leaves_no_fetch
async def test_the_event_loop_turns_while_a_large_chunk_is_made_ready() -> None:
    group = DonorGroup(elements=1 << 20, chunk_bytes=4 * BLOCK_BYTES)
    giver = await group.add(bytes_per_s=1 << 30)
    fetching = asyncio.create_task(fetched(group))
    while not giver.headers:
        await asyncio.sleep(0)  # lets the others run
    turns = 0
    while not giver.given:
        await asyncio.sleep(0)  # lets the others run
        turns += 1
    assert turns >= 4, "the chunk has four blocks"
    await fetching


@leaves_no_fetch
async def test_a_joiner_that_takes_nothing_more_loses_its_place() -> None:
    group = group_of(60)
    giver = await group.add()
    stream = await group.network.transport(Address("stuck:1")).open(giver.member.address, StreamMethod.FETCH)
    await stream.send(encode_fetch(FetchRequest(PROTOCOL_VERSION, RUN, group.layout.schema)))
    await asyncio.sleep(time_limit_s(BUFFERED_BYTES) + 1)  # until the giver has had enough
    assert 0 < len(giver.given) < 20, "the stream's window is full"
    assert counted(giver.metrics, 'adpsgd_fetches_total{outcome="broken"}') == 1


@leaves_no_fetch
async def test_a_chunk_of_the_default_size_may_take_as_long_as_at_100_kbit() -> None:
    group = DonorGroup(elements=3 << 18, chunk_bytes=1 << 20)
    giver = await group.add()
    delay_s = 8 * group.layout.chunk_bytes / 100_000
    giver.on_chunk = lambda _: group.network.set_fault(LinkFault(delay_min_s=delay_s, delay_max_s=delay_s))
    assert await fetched(group) == ["n0"] * 3
    assert now() > delay_s


@leaves_no_fetch
async def test_a_joiner_that_needs_a_minute_for_each_message_keeps_its_place() -> None:
    group = group_of(60)
    giver = await group.add()
    stream = await group.network.transport(Address("slow:1")).open(giver.member.address, StreamMethod.FETCH)
    await stream.send(encode_fetch(FetchRequest(PROTOCOL_VERSION, RUN, group.layout.schema)))
    while await stream.receive() is not None:
        await asyncio.sleep(60)  # in virtual time
    assert counted(giver.metrics, 'adpsgd_fetches_total{outcome="complete"}') == 1


@leaves_no_fetch
async def test_a_cancelled_fetch_leaves_nothing_running() -> None:
    group = group_of()
    giver = await group.add(RATE)
    fetching = asyncio.create_task(fetched(group))
    async with asyncio.timeout(60):  # in virtual time
        while not giver.given:
            await asyncio.sleep(0.01)  # between two looks
    fetching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await fetching
    given = len(giver.given)
    await asyncio.sleep(60)  # more would have come by then
    assert len(giver.given) <= given + 1


@leaves_no_fetch
async def test_a_node_on_probation_sends_no_model_and_other_donors_take_its_part() -> None:
    group = group_of()
    on_probation, _ = await group.add(RATE), await group.add(RATE)
    on_probation.held = True
    assert set(await fetched(group, donors=1)) == {"n1"}


@leaves_no_fetch
async def test_the_only_donor_is_waited_for_until_its_probation_ends() -> None:
    group = group_of()
    donor = await group.add(RATE)
    donor.held = True
    fetching = asyncio.create_task(fetched(group))
    await asyncio.sleep(20.0)
    assert (donor.given, fetching.done()) == ([], False)
    donor.held = False
    assert set(await fetching) == {"n0"}


@leaves_no_fetch
async def test_only_the_chunks_that_differ_from_the_scripts_own_are_copied() -> None:
    group = group_of(5)
    giver = await group.add()
    fetcher, model_buffer, metrics = group.joiner()
    model_buffer.live[:] = giver.model_buffer.live
    model_buffer.live_chunk(4)[-1] += 1
    giver.model_buffer.add_delta(1, np.ones(CHUNK_BYTES // 4, np.float32))
    await fetcher.fetch(group.members, model_buffer)
    assert counted(metrics, "adpsgd_model_bytes_fetched_total") == 2 * CHUNK_BYTES
    np.testing.assert_allclose(model_buffer.live_chunk(1), giver.model_buffer.live_chunk(1) + 1, rtol=1e-6)
    np.testing.assert_array_equal(model_buffer.live_chunk(4), giver.model_buffer.live_chunk(4))
