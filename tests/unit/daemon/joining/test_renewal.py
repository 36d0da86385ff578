"""A node copies a peer's model if its own has NaN, or if a peer's script has rolled the run back."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, Role
from adpsgd_node.core.exchange.quarantine import Offence, OffenceKind
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.daemon.exchange.chunk_checks import MAX_PARDONS, ChunkChecks
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.joining.renewal import MAX_REPAIRS
from adpsgd_node.daemon.training import GAIN_STEPS
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.net.credentials import Credentials
from support.checkpoints import SPECS
from support.status_bench import Bench

PEER = Member(NodeId("peer", 1), Address("peer:1"), 0, MemberState.ALIVE, Phase.TRAINING)
PATIENCE_S = 20.0


class Trained:
    """A node that trains, with one peer whose parameters are all 7."""

    def __init__(self, folder: Path) -> None:
        self.node: Any = Bench(folder, Credentials()).node
        self.renewal, session = self.node.session.renewal, self.node.session
        self.model_buffer, _ = self.node.training.attach(SPECS)
        self.header = self.model_buffer.header
        self.header.trainer_state, self.node.training.has_model = TrainerState.STEPPING, True
        self.node.link = SimpleNamespace(pid=1)
        session.engine.set_model_buffer(self.model_buffer)
        session.membership.peers = lambda: [PEER]
        self.renewal._fetcher = SimpleNamespace(fetch=self._fetch, rng=random.Random(0))
        self.renewal.took_model()
        self.stale: Any = ()
        """The stale peers that the donor names."""
        self.node.enter(Phase.TRAINING)

    async def _fetch(self, _donors: Any, model_buffer: Any, store: Any) -> None:
        self.renewal._inherit(self.stale)
        for chunk, (start, stop) in enumerate(model_buffer.layout.chunks):
            store(chunk, np.full(stop - start, 7, np.float32))

    async def load_when_asked(self) -> None:
        """Do what a trainer does for a request to load a model, and wait until the node has finished the copy."""
        async with asyncio.timeout(PATIENCE_S):
            while not self.header.replace:  # a trainer polls the header, too
                await asyncio.sleep(0)
        self.model_buffer.live[:] = self.model_buffer.replacement
        self.header.step += 1
        self.header.replaced, self.header.loaded_step = self.header.replace, self.header.step
        self.node.watch.notify()
        assert await self.node.watch.until(lambda: self.node.phase is Phase.TRAINING and not self.renewal.held, 20)

    def reload(self, *, exchanged_step: int) -> None:
        """Reload weights after a jump of the loss at step 10."""
        self.node.run_progress().hear([ProgressEntry(PEER.id, 20, 640)])
        self.header.step = exchanged_step
        self.renewal.exchanged(ExchangeReport(role=Role.INITIATOR, peer=PEER.id, outcome=Outcome.COMPLETE))
        self.header.step, self.header.loaded_step, self.header.jumped_step = 19, 20, 10
        self.renewal.follow_trainer()
        assert self.renewal.held, "until the weights are published"
        self.header.step = 20
        self.renewal.follow_trainer()
        assert not self.renewal.held


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[list[Trained]]:
    both = [Trained(tmp_path), Trained(tmp_path)]
    yield both
    for one in both:
        await one.node.tasks.cancel()


async def test_a_model_with_nan_is_replaced_but_only_a_few_times(pair: list[Trained]) -> None:
    one = pair[0]
    for _ in range(MAX_REPAIRS):
        one.model_buffer.live[:] = np.nan
        one.node.poison("NaN")
        await one.load_when_asked()
        assert (one.model_buffer.live == 7).all()
        assert not one.node.training.poison
    assert one.header.copies == MAX_REPAIRS
    assert not await one.renewal.repair(lambda: True)


@pytest.mark.parametrize(("steps", "named"), [(GAIN_STEPS, True), (2 * GAIN_STEPS, False)])
async def test_the_error_names_a_gain_that_was_above_1_shortly_before(
    pair: list[Trained], steps: int, named: bool
) -> None:
    node = pair[0].node
    node.training.note_gain(3.1)
    for pair[0].header.step in range(1, steps + 1):
        node.training.note_gain(1.0)
    node.training.mark_poisoned("NaN")
    node.enter(Phase.POISONED)
    await node._end_unless_mended(0.0)
    assert node.fatal_error.exit_code == 8
    assert ("gain was 3.1" in str(node.fatal_error)) == ("--no-adascale" in str(node.fatal_error)) == named


@pytest.mark.parametrize(("exchanged_step", "stale"), [(9, False), (12, True)])
async def test_peers_copy_a_reloaded_model_only_if_they_have_averaged_with_the_ruined_one(
    pair: list[Trained], exchanged_step: int, stale: bool
) -> None:
    one, other = pair
    one.reload(exchanged_step=exchanged_step)
    assert other.renewal.ages.is_stale(one.renewal.staleness(PEER.id)) == stale
    open_ = SimpleNamespace(
        initiator=PEER.id, progress=(), copied=other.renewal.ages.copied, staleness=other.renewal.staleness(PEER.id)
    )
    decline = one.renewal.judge(open_)
    assert (decline and decline.reason) == (DeclineReason.STALE if stale else None)


async def test_a_node_that_copies_a_rollback_passes_it_on(pair: list[Trained]) -> None:
    one, other = pair
    one.reload(exchanged_step=12)
    other.node.run_progress().hear(one.node.run_progress().entries())
    other.stale, before = one.renewal.stale_peers(), other.renewal.ages.copied
    other.renewal.renew(PEER.id)
    await other.load_when_asked()
    assert (other.model_buffer.live == 7).all()
    assert not other.renewal.ages.is_stale(one.renewal.staleness(PEER.id))
    assert not one.renewal.ages.is_stale(other.renewal.staleness(PEER.id))
    assert other.renewal.staleness(PEER.id).holds(before, 10**9)


def test_a_new_model_ends_a_peers_quarantine_but_only_a_few_times() -> None:
    checks, offence = ChunkChecks(0.0, lambda _: None), Offence(OffenceKind.NON_FINITE, 0)
    assert not checks.pardons(PEER.id, 1, 0.0)
    for copied in range(2, MAX_PARDONS + 3):
        checks.ended(ExchangeReport(role=Role.RESPONDER, peer=PEER.id, outcome=Outcome.BROKEN, offence=offence), 0.0)
        assert not checks.pardons(PEER.id, copied - 1, 0.0)
        assert checks.pardons(PEER.id, copied, 0.0) == (copied < MAX_PARDONS + 2) == (not checks.why(PEER.id, 0.0))


@pytest.mark.parametrize("returns", [False, True], ids=["another donor lives", "a donor returns"])
async def test_the_model_of_an_earlier_start_is_copied_although_its_donor_dies(
    pair: list[Trained], returns: bool
) -> None:
    one, asked = pair[0], []
    sibling, second = (replace(PEER, id=NodeId(name, 1)) for name in ("sibling", "second"))
    membership, live = one.node.session.membership, [sibling]
    membership.peers = membership.swim.members = lambda: live

    async def fetch(donors: Any, model_buffer: Any, store: Any) -> None:
        asked.append(donors)
        if PEER in live:
            live[1:] = [] if returns else [second]
            raise StreamBrokenError("the donor has died")
        await one._fetch(donors, model_buffer, store)

    one.renewal._fetcher.fetch = fetch
    one.renewal.give_way(PEER.id)
    live += [PEER, second]
    if returns:
        assert await one.node.watch.until(lambda: not one.renewal.held, PATIENCE_S)
        live.append(second)
        one.renewal.member_changed(second)
    assert await one.node.watch.until(lambda: not one.renewal.held, PATIENCE_S)
    assert (asked, one.header.copies) == ([[PEER, second], [second]], 1)
