"""A node that leaves hands the run's best model to one that stays, or says at once that none can take it."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.model_file import StoredEntry
from adpsgd_node.checkpoint.models.best_file import BEST_FILE, PEER_BEST_FILE, describe_best, evaluator_of, read_best
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.best import Best, Handover
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.joining.best_handover import BestHandover
from adpsgd_node.daemon.joining.best_models import BestModels
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.transfer import PART_BYTES
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.wire.trainer import Evaluated
from support.checkpoint_bench import LONG_S
from support.donor_group import RUN, DonorGroup, DonorNode

SIZE = PART_BYTES + 5
MODEL = FrozenTensors(tensors=(WholeTensor("w", "uint8", (SIZE,)),))


def content(key: int) -> bytes:
    return random.Random(key).randbytes(SIZE)


class Node:
    """A donor with both sides of the handover."""

    def __init__(self, group: Group, donor: DonorNode) -> None:
        self.donor, self.name = donor, donor.member.name
        self.folder = donor.folder = group.folder / self.name
        self.folder.mkdir()
        donor.rest = MODEL

        def peers() -> list:
            return [member for member in group.donors.members if member.name != self.name]

        transport, rng = group.donors.network.transport(Address(f"client-{self.name}:1")), random.Random(0)
        self.models = BestModels(RUN, transport, group.run, lambda: donor.member, peers, self.folder, LONG_S, rng)
        offers = PeerOffers(donor.member.id, RUN, TrainingTerms("ad-psgd"), transport, rng, group.run)
        self.handover = BestHandover(self.models, offers, peers, donor.holding, group.tasks)
        donor.donor.take_best = self.handover.take

    def evaluate(self, score: float) -> Best:
        best = Best(score, 100, self.name, int(10 * score))
        metadata = describe_best(RUN, best.node, best.score, best.samples, best.key)
        entries = [StoredEntry("w", "uint8", (SIZE,), SIZE)]
        write_tensors(self.folder / BEST_FILE, entries, [memoryview(content(best.key))], metadata)
        self.models.evaluated(Evaluated(best.score, best.samples, best.key))
        return best

    def enter(self, phase: Phase) -> None:
        self.donor.phase, self.donor.member = phase, replace(self.donor.member, phase=phase)

    async def leave(self) -> None:
        self.enter(Phase.DRAINING)
        async with asyncio.timeout(LONG_S):
            await self.handover.give()

    async def final_model(self) -> bytes:
        async with asyncio.timeout(LONG_S):
            best = await self.models.choose()
            path = await self.models.fetch(best, self.donor.model_buffer, MODEL)
        assert read_best(self.folder / BEST_FILE, RUN) == best
        return load_file(path)["w"].tobytes()


class Group:
    def __init__(self, folder: Path) -> None:
        self.folder, self.run, self.faults = folder, Run(), []
        self.donors = DonorGroup(elements=100, chunk_bytes=64)
        self.tasks = Tasks(lambda _, error: self.faults.append(error))

    async def add(self, count: int) -> list[Node]:
        return [Node(self, await self.donors.add(bytes_per_s=1 << 30)) for _ in range(count)]


@pytest.fixture
async def group(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Group]:
    caplog.set_level(logging.WARNING)
    group = Group(tmp_path)
    yield group
    await group.tasks.cancel()
    assert group.faults == []


async def test_the_run_ends_with_the_best_model_of_a_node_that_has_left(group: Group, caplog) -> None:
    taker, other, leaver = await group.add(3)
    best = leaver.evaluate(3.0)
    await leaver.leave()
    taker.evaluate(2.0)  # the script knows only its own best score
    assert await asyncio.gather(other.final_model(), taker.final_model()) == [content(best.key)] * 2
    assert evaluator_of(taker.folder / BEST_FILE) == leaver.name
    assert [path.name for path in taker.folder.iterdir()] == [BEST_FILE]
    assert not caplog.text


async def test_a_model_is_handed_on_by_the_node_that_has_taken_it(group: Group, caplog) -> None:
    first, second, last = await group.add(3)
    best = first.evaluate(3.0)
    await first.leave()
    await second.leave()
    assert await last.final_model() == content(best.key)
    assert evaluator_of(last.folder / BEST_FILE) == first.name
    assert not caplog.text


async def test_two_nodes_that_leave_together_leave_the_better_model(group: Group, caplog) -> None:
    worse, better, stayer = await group.add(3)
    worse.evaluate(2.0)
    best = better.evaluate(3.0)
    better.enter(Phase.DRAINING)
    await asyncio.gather(worse.leave(), better.leave())
    assert await stayer.final_model() == content(best.key)
    assert not caplog.text


async def test_a_restarted_node_announces_the_model_that_it_has_taken(group: Group) -> None:
    leaver, taker = await group.add(2)
    best = leaver.evaluate(3.0)
    await leaver.leave()
    group.run.state = replace(group.run.state, best=())
    await taker.models.open()
    assert group.run.state.best == (replace(best, node=taker.name),)


async def test_a_later_and_better_evaluation_supersedes_the_copy(group: Group) -> None:
    leaver, taker = await group.add(2)
    leaver.evaluate(3.0)
    await leaver.leave()
    best = taker.evaluate(4.0)
    assert await taker.final_model() == content(best.key)
    assert not (taker.folder / PEER_BEST_FILE).exists()


async def test_nothing_is_sent_if_a_staying_node_has_a_better_model(group: Group, caplog) -> None:
    leaver, stayer = await group.add(2)
    leaver.evaluate(2.0)
    stayer.evaluate(3.0)
    await leaver.leave()
    assert not leaver.donor.headers
    assert not caplog.text


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        ("joining", "no other node has begun to train"),
        ("model", "only one of the two models has"),
        ("disk", "cannot write"),
    ],
)
async def test_a_node_warns_once_if_no_peer_can_take_its_model(
    group: Group, caplog, obstacle: str, reason: str
) -> None:
    leaver, stayer = await group.add(2)
    if obstacle == "joining":
        stayer.enter(Phase.INITIALIZING)
    elif obstacle == "model":
        stayer.donor.rest = FrozenTensors(tensors=(WholeTensor("v", "uint8", (SIZE,)),))
    else:
        stayer.folder.rmdir()
    best = leaver.evaluate(3.0)
    await leaver.leave()
    await leaver.leave()
    assert caplog.text.count("no other node can take the run's best model") == 1
    assert reason in caplog.text
    assert str(leaver.folder / BEST_FILE) in caplog.text
    assert group.run.state.best == (best,)


async def test_there_is_no_warning_if_the_whole_run_stops(group: Group, caplog) -> None:
    leaver, other = await group.add(2)
    leaver.evaluate(3.0)
    other.donor.phase = Phase.DRAINING  # gossip has yet to tell
    await leaver.leave()
    assert not caplog.text


async def test_a_node_fetches_nothing_for_a_caller_that_is_no_member(group: Group) -> None:
    (node,) = await group.add(1)
    answer, _ = await node.handover.take(NodeId("stranger", 1), Best(9.0, 1, "stranger", 1))
    assert answer is Handover.FAILED
    assert not len(group.tasks)
