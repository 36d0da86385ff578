"""A node that joins learns whether a peer holds the same where nothing is exchanged."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.run_state import Run
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.ids import Address, NodeId
from support.donor_group import RUN, DonorGroup

HERE = FrozenDigests({"base.weight": b"11111111", "order": b"22222222"})
THERE = FrozenDigests({"base.weight": b"33333333", "order": b"22222222"})


async def ask(group: DonorGroup, begun_with: FrozenDigests | None) -> int:
    offers, _ = await peer_offers(group, begun_with).ask(group.members, group.layout)
    return sum(offer.has_model for offer in offers)


def peer_offers(group: DonorGroup, begun_with: FrozenDigests | None = None) -> PeerOffers:
    transport = group.network.transport(Address("joiner:1"))
    return PeerOffers(
        NodeId("joiner", 1),
        RUN,
        TrainingTerms("ad-psgd"),
        transport,
        random.Random(0),
        Run(),
        initial_digests=lambda: begun_with,
    )


@pytest.fixture
def group() -> DonorGroup:
    return DonorGroup(elements=100, chunk_bytes=64)


async def test_another_frozen_tensor_is_refused_by_name_with_the_way_out(group: DonorGroup) -> None:
    (await group.add()).begun_with = THERE
    with pytest.raises(
        SchemaMismatchError, match=r"and that of n0 have different values in base\.weight: .*adopt_frozen=True"
    ):
        await ask(group, HERE)


async def test_the_same_tensors_are_let_in(group: DonorGroup) -> None:
    (await group.add()).begun_with = HERE
    assert await ask(group, HERE) == 1


async def test_with_a_peer_that_does_not_say_nothing_is_compared_and_the_log_says_so_once(
    group: DonorGroup, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    await group.add()
    asking = peer_offers(group, HERE)
    for _ in range(2):
        offers, _silent = await asking.ask(group.members, group.layout)
        assert offers[0].has_model
    said = capsys.readouterr().err + caplog.text
    assert said.count("n0 runs an older version") == 1


async def test_at_the_end_what_differs_then_is_named(group: DonorGroup) -> None:
    giver = await group.add()
    giver.begun_with, giver.ended_with = HERE, THERE
    asking = peer_offers(group)
    assert await asking.differing_tensors(giver.member, HERE, group.layout, at_end=True) == {"base.weight": b"33333333"}
    assert await asking.differing_tensors(giver.member, HERE, group.layout, at_end=False) == {}
    assert await asking.differing_tensors(giver.member, THERE, group.layout, at_end=True) == {}
    assert (
        await asking.differing_tensors(replace(giver.member, outbound_only=True), HERE, group.layout, at_end=True)
        is None
    )


async def test_another_frozen_tensor_is_no_reason_to_refuse_one_who_takes_it_over(group: DonorGroup) -> None:
    (await group.add()).begun_with = THERE
    asking = replace(peer_offers(group, HERE), adopt_frozen=lambda: True)
    offers, _ = await asking.ask(group.members, group.layout)
    assert [offer.has_model for offer in offers] == [True]


async def test_an_offer_says_how_many_samples_the_live_model_has_seen(group: DonorGroup) -> None:
    for has_model in (True, False):
        giver = await group.add()
        giver.has_model, giver.trained_samples = has_model, 640
    offers, _ = await peer_offers(group).ask(group.members, group.layout)
    assert {offer.has_model: offer.trained_samples for offer in offers} == {True: 640, False: 0}
