"""Daemons share the samples of a run so that each is trained once, on an in-memory network in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from adpsgd_node.core.assignment import Assignment, Gossip, Reservation
from adpsgd_node.core.assignment.data_sums import DataSums
from adpsgd_node.core.assignment.lanes import Gift, LaneReport
from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS
from adpsgd_node.errors import WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.wire.samples import SampleNews, encode_sample_news
from support.memory_net.fault import LinkFault
from support.sample_group import BATCH, SampleGroup, SamplingNode
from support.virtual_clock import in_virtual_time

pytestmark = pytest.mark.extended

SIZE = 4_000


def unseen(group: SampleGroup) -> int:
    return group.size - len(group.trained)


@in_virtual_time
async def test_a_slow_node_gets_less_and_everything_is_trained_once() -> None:
    group = SampleGroup(SIZE)
    fast, slow = await group.add("fast", 0.02), await group.add("slow", 0.08)
    await group.end()
    assert unseen(group) <= 2 * BATCH
    assert 3 < len(fast.trained) / len(slow.trained) < 5


@pytest.mark.parametrize("passes", [1, 3])
@in_virtual_time
async def test_the_network_may_lose_calls_and_answers(passes: int) -> None:
    group = SampleGroup(SIZE, passes)
    group.network.set_fault(LinkFault(delay_min_s=0.001, delay_max_s=0.05, call_loss=0.1))
    for name, step_s in (("a", 0.05), ("b", 0.02), ("c", 0.1)):
        await group.add(name, step_s)
    await group.end()
    assert unseen(group) <= 3 * BATCH
    assert max(group.trained.values()) <= passes + 1


@in_virtual_time
async def test_repeated_asks_do_not_swamp_a_busy_node_that_holds_all_samples() -> None:
    group = SampleGroup(10 * SIZE)
    await group.add("busy", 1.0, answer_s=1.0)
    others = [await group.add(f"n{number}", 1.0) for number in range(7)]
    await asyncio.sleep(20.0)
    starved = [node.member.name for node in others if not node.positions]
    for node in group.nodes.values():
        node.training_task.cancel()
    await group.end()
    assert not starved


@pytest.mark.parametrize("founds", [False, True])
@in_virtual_time
async def test_a_node_that_nobody_can_call_takes_part(founds: bool) -> None:
    group = SampleGroup(SIZE)
    for name in ("hidden", "a") if founds else ("a", "hidden"):
        await group.add(name, 0.05, outbound_only=name == "hidden")
    await group.end()
    hidden = group.nodes["hidden"]
    assert unseen(group) <= 2 * BATCH
    assert len(hidden.trained) > SIZE / 3


@in_virtual_time
async def test_a_node_that_joins_late_gets_a_part_at_once() -> None:
    group = SampleGroup(SIZE)
    await group.add("a", 0.05)
    await asyncio.sleep(10.0)
    late = await group.add("late", 0.05)
    await group.end()
    assert unseen(group) <= 2 * BATCH
    assert len(late.trained) > 0.9 * (SIZE - 10.0 / 0.05 * BATCH) / 2


@in_virtual_time
async def test_a_script_that_starts_again_goes_on_within_the_pass() -> None:
    group = SampleGroup(SIZE)
    first, _ = await group.add("a", 0.05), await group.add("b", 0.05)
    for _ in range(3):
        await asyncio.sleep(2.0)
        await first.restart()
    await group.end()
    assert group.trained.total() == SIZE
    assert unseen(group) <= BATCH


@pytest.mark.parametrize("restarts", [False, True])
@in_virtual_time
async def test_a_trainer_goes_on_with_its_own_samples_while_its_daemon_hangs(restarts: bool) -> None:
    group = SampleGroup(2 * SIZE)
    first, _ = await group.add("a", 0.05), await group.add("b", 0.05)
    await asyncio.sleep(3.0)
    await first.hang(5.0)
    if restarts:
        await first.restart()
    await asyncio.sleep(10.0)
    assert first.idle_s == 0
    await group.end()
    positions = [position for node in group.nodes.values() for position in node.positions]
    assert len(positions) == len(set(positions))


@pytest.mark.parametrize("restarts", [False, True])
@in_virtual_time
async def test_one_node_trains_all_positions_in_order_while_its_daemon_hangs(restarts: bool) -> None:
    group = SampleGroup(400, passes=10)
    node = await group.add("a", 0.05)
    await asyncio.sleep(0.5)
    await node.hang(10.0)
    if restarts:
        await node.restart()
    await group.end()
    assert (node.positions, node.idle_s) == (list(range(4000)), 0)


@in_virtual_time
async def test_a_founder_whose_script_catches_up_gives_its_peer_samples_at_once() -> None:
    group = SampleGroup(SIZE)
    (await group.add("a", 0.05)).rest()
    peer = await group.add("b", 0.05)
    await asyncio.sleep(2.0)
    assert peer.positions
    await group.end()
    assert sorted(peer.positions) == list(range(SIZE))


@in_virtual_time
async def test_a_node_that_leaves_hands_its_rest_back() -> None:
    group = SampleGroup(SIZE)
    first = await group.add("a", 0.05)
    await group.add("b", 0.05)
    await asyncio.sleep(4.0)
    first.leave()
    await group.end()
    assert unseen(group) == 0


@in_virtual_time
async def test_what_a_killed_node_has_not_trained_is_reassigned() -> None:
    group = SampleGroup(SIZE)
    first = await group.add("a", 0.02)
    await group.add("b", 0.02)
    await asyncio.sleep(3.0)
    first.crash()
    await group.end()
    since_last_reservation = 2.0 / 0.02 * BATCH
    assert unseen(group) <= since_last_reservation
    assert len(set(first.trained)) + since_last_reservation < SIZE / 2, "it held more than it had trained"


async def with_a_kill(group: SampleGroup, names: str, killed: str) -> set[int]:
    """Train to the end, kill some nodes on the way, and return the trained positions."""
    for name in names:
        await group.add(name, 0.1)
    await asyncio.sleep(3.3)
    for name in killed:
        group.nodes[name].crash()
    await group.end()
    positions = {position for node in group.nodes.values() for position in node.positions}
    assert group.total > len(positions), "nothing was trained again"
    assert group.counted == group.target
    return positions


@pytest.mark.parametrize(("names", "killed", "passes"), [("ab", "b", 1), ("abc", "b", 4), ("abcd", "cd", 4)])
@in_virtual_time
async def test_samples_that_are_trained_again_after_a_kill_count_once(names: str, killed: str, passes: int) -> None:
    group = SampleGroup(SIZE // passes, passes)
    assert await with_a_kill(group, names, killed) == set(range(SIZE))


@in_virtual_time
async def test_a_node_alone_counts_the_repeats_of_an_earlier_epoch_as_its_loop_has_no_steps_to_spare() -> None:
    group = SampleGroup(SIZE // 5, 3)
    await with_a_kill(group, "ab", "b")
    assert group.total == group.target


@in_virtual_time
async def test_news_of_another_run_are_refused() -> None:
    group = SampleGroup(SIZE)
    node = await group.add("a", 0.05)
    source = NodeId("b", 1)
    gossip = Gossip(Assignment(), (Reservation(node=source),))
    news = SampleNews(protocol=PROTOCOL_VERSION, run_id=RunId("run"), source=source, size=SIZE, gossip=gossip)
    assert await node.sharing.answer(encode_sample_news(news))
    with pytest.raises(WireError, match="b belongs to run 'other', this node to run 'run'"):
        await node.sharing.answer(encode_sample_news(replace(news, run_id=RunId("other"))))
    await group.end()


@pytest.mark.parametrize(
    ("orders", "batches", "said"),
    [((1, 1), (2, 3), ""), ((1, 2), (0, 0), "another order"), ((0, 1), (2, 2), "the same batches")],
)
@in_virtual_time
async def test_nodes_compare_their_orders_and_first_batches(
    caplog: pytest.LogCaptureFixture, orders, batches, said
) -> None:
    group = SampleGroup(SIZE)
    for name, order, digest in zip("ab", orders, batches, strict=True):
        header = (await group.add(name, 0.05)).model_buffer.header
        header.order_digest, header.batches_digest = order, digest
    await group.end()
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [said in warning for warning in warnings] == [True, True] * bool(said)


@in_virtual_time
async def test_each_node_trains_a_part_of_each_short_epoch() -> None:
    group = SampleGroup(640, passes=12)
    fast, slow = await group.add("fast", 0.05), await group.add("slow", 0.15)
    await group.end()
    for node, least in ((fast, 320), (slow, 80)):
        parts = Counter(position // group.size for position in node.positions)
        assert min(parts[epoch] for epoch in range(10)) >= least, parts


@in_virtual_time
async def test_a_script_that_rests_leaves_its_samples_to_others() -> None:
    group = SampleGroup(SIZE)
    await group.add("a", 0.05)
    resting = await group.add("b", 0.05)
    await asyncio.sleep(3)
    resting.rest()
    async with asyncio.timeout(SIZE / BATCH * 0.05):
        await group.end()
    assert unseen(group) == 0


@in_virtual_time
async def test_the_daemon_does_not_begin_before_it_has_read_the_size_of_the_data() -> None:
    group = SampleGroup(SIZE)
    node = group.nodes["a"] = SamplingNode(group, "a", 0.02, founder=True)
    node.model_buffer.header.assigned.want(0, BATCH)  # what the daemon reads between the trainer's two writes
    node.sharing.follow()
    node.run()
    async with asyncio.timeout(60):
        await group.end()
    assert unseen(group) == 0


@pytest.mark.parametrize("seed", range(2))
@in_virtual_time
async def test_the_repeats_of_a_batch_stay_on_one_node_in_order(seed) -> None:
    group = SampleGroup(20 * 7 * BATCH, passes=6, seed=seed, repeats=7)
    group.network.set_fault(LinkFault(delay_min_s=0.001, delay_max_s=0.05, call_loss=0.1))
    nodes = [await group.add(name, step_s) for name, step_s in (("a", 0.05), ("b", 0.02), ("c", 0.11))]
    await group.end()
    for node in nodes:
        starts = node.positions[:: group.group]
        assert starts
        assert not any(start % group.group for start in starts)
        whole = [position for start in starts for position in range(start, start + group.group)]
        assert node.positions == whole[: len(node.positions)]


@pytest.mark.parametrize(("label", "warnings"), [(1.0, 0), (2.0, 2)])
@in_virtual_time
async def test_each_node_warns_once_if_the_data_differs(caplog: pytest.LogCaptureFixture, label, warnings) -> None:
    group = SampleGroup(SIZE)
    for name, sums in (("a", (1.0, 0.0)), ("b", (label, 0.0))):
        (await group.add(name, 0.05)).sharing.compare_data(DataSums(values=sums))
    await group.end()
    said = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert ["give each random split a seed" in one for one in said] == [True] * warnings


@pytest.mark.parametrize("hidden", ["", "a", "b"])
@in_virtual_time
async def test_daemons_carry_gifts_of_a_stream_and_find_the_same_batches(hidden: str) -> None:
    group, gift = SampleGroup(SIZE), Gift(10, 20, 0, 1, 2)
    nodes = [await group.add(name, 0.05, outbound_only=name == hidden) for name in "ab"]
    a, b = (node.model_buffer.header for node in nodes)
    for node in nodes:
        node.training_task.cancel()  # before the script has asked for positions
    a.own_lane.write(LaneReport(0, 2, 5, 1.0, 1.0, (gift,)))
    b.own_lane.write(LaneReport(1, 2, 7, 3.0, 0.3))
    for node in nodes:
        node.model_buffer.header.batch_digests = tuple(range(COMPARED_STEPS))
        node.sharing.follow()
        await asyncio.sleep(3)
    assert (a.peer_lane.read(), b.peer_lane.read()) == (b.own_lane.read(), a.own_lane.read())
    assert (a.same_batches, b.same_batches) == ("b", "a")
    await group.end()


@pytest.mark.parametrize("founder_is_late", [False, True])
@in_virtual_time
async def test_a_new_node_does_not_wait_a_round_of_gossip_for_its_first_samples(founder_is_late: bool) -> None:
    group = SampleGroup(SIZE)
    a, b = await group.add("a", 0.02), await group.add("b", 0.02)
    for node in (a, b):
        node.training_task.cancel()
    for node in (b, a) if founder_is_late else (a, b):
        await asyncio.sleep(0.1)  # the first node calls the second before that one's script wants samples
        node.run()
    await asyncio.sleep(0.5)
    assert min(len(a.trained), len(b.trained)) > 5 * BATCH
    await group.end()
