"""A joiner learns whether a peer's model holds the same where nothing is exchanged, and takes over what differs."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.model_file import read_header
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor, entry_of, values_of
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.joining.fetch import FrozenFetcher
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.transfer import PART_BYTES
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import ModelMissingError, SchemaMismatchError, StreamBrokenError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.wire.model import FetchChunk, FetchFrame
from support.donor_group import RUN, DonorGroup, DonorNode

JOINER = NodeId("joiner", 1)
HERE = FrozenDigests({"base.weight": b"11111111", "order": b"22222222"})
THERE = FrozenDigests({"base.weight": b"33333333", "order": b"22222222"})


def peer_offers(group: DonorGroup, begun_with: FrozenDigests | None = None) -> PeerOffers:
    transport, terms = group.network.transport(Address("joiner:1")), TrainingTerms("ad-psgd")
    return PeerOffers(JOINER, RUN, terms, transport, random.Random(0), Run(), initial_digests=lambda: begun_with)


@pytest.fixture
def group() -> DonorGroup:
    return DonorGroup(elements=100, chunk_bytes=64)


async def test_another_frozen_tensor_is_refused_by_name_unless_the_node_takes_it_over(group: DonorGroup) -> None:
    (await group.add()).begun_with = THERE
    with pytest.raises(SchemaMismatchError, match=r"n0 have different values in base\.weight: .*adopt_frozen=True"):
        await peer_offers(group, HERE).ask(group.members, group.layout)
    for asking in (peer_offers(group, THERE), replace(peer_offers(group, HERE), adopt_frozen=lambda: True)):
        offers, _ = await asking.ask(group.members, group.layout)
        assert [offer.has_model for offer in offers] == [True]


async def test_at_the_end_what_differs_then_is_named(group: DonorGroup) -> None:
    giver = await group.add()
    giver.begun_with, giver.ended_with = HERE, THERE
    asking = peer_offers(group)
    assert await asking.differing_tensors(giver.member, HERE, group.layout, at_end=True) == FrozenDigests(
        {"base.weight": b"33333333"}
    )
    assert await asking.differing_tensors(giver.member, HERE, group.layout, at_end=False) == FrozenDigests()
    assert await asking.differing_tensors(giver.member, THERE, group.layout, at_end=True) == FrozenDigests()
    hidden = replace(giver.member, outbound_only=True)
    assert await asking.differing_tensors(hidden, HERE, group.layout, at_end=True) is None


async def test_an_offer_says_how_many_samples_the_live_model_has_seen(group: DonorGroup) -> None:
    for has_model in (True, False):
        giver = await group.add()
        giver.has_model, giver.trained_samples = has_model, 640
    offers, _ = await peer_offers(group).ask(group.members, group.layout)
    assert {offer.has_model: offer.trained_samples for offer in offers} == {True: 640, False: 0}


BASE = WholeTensor("base", "uint8", (2 * PART_BYTES + 5,))
ORDER = WholeTensor("order", "int64", (2,))
FILE = "frozen-7-0.safetensors"


def values(seed: int) -> bytes:
    return random.Random(seed).randbytes(BASE.shape[0])


def compared(seed: int, *, order: int = 0, **more: bytes) -> FrozenDigests:
    return FrozenDigests({"base": b"%08d" % seed, "order": b"%08d" % order, **more})


async def giver_with(group: DonorGroup, seed: int, folder: Path, *, outbound_only: bool = False) -> DonorNode:
    return filled(await group.add(bytes_per_s=1 << 30, outbound_only=outbound_only), seed, folder)


def filled(giver: DonorNode, seed: int, folder: Path) -> DonorNode:
    giver.folder, giver.begun_with = folder, compared(seed, order=seed)
    giver.rest = FrozenTensors(tensors=(BASE, ORDER), files=(FILE,), small={"order": seed.to_bytes(16, "little")})
    folder.mkdir(exist_ok=True)
    write_tensors(folder / FILE, [entry_of(BASE)], [values(seed)], {})
    return giver


def held(path: Path | None, *tensors: WholeTensor) -> bytes:
    """Read tensors as the trainer finds them in a file."""
    assert path is not None
    frozen = FrozenTensors(tensors=tensors, files=(path.name,))
    assert {name for name in read_header(path)[0] if name != "__metadata__"} == {each.name for each in tensors}
    return b"".join(values_of(frozen, path.parent, [each.name for each in tensors]))


def joiner(group: DonorGroup, folder: Path, begun_with: FrozenDigests) -> tuple[FrozenFetcher, TrainerView]:
    training = TrainerView(group.layout.chunk_bytes)
    training.attach(tuple(placement.spec for placement in group.layout.placements))
    training.initial_digests = begun_with
    training.frozen = FrozenTensors(tensors=(BASE, ORDER))
    transport = group.network.transport(Address("joiner:1"))
    folder.mkdir(exist_ok=True)
    return FrozenFetcher(RUN, transport, peer_offers(group), lambda: group.members, lambda: folder), training


async def test_what_differs_is_fetched_and_counts_as_this_nodes_own_from_then_on(
    group: DonorGroup, tmp_path: Path
) -> None:
    giver = await giver_with(group, 1, tmp_path / "giver")
    fetcher, training = joiner(group, tmp_path / "joiner", compared(2, order=2))
    assert held(await fetcher.adopt(training, giver.member.id), BASE, ORDER) == values(1) + (1).to_bytes(16, "little")
    assert training.initial_digests == giver.begun_with
    assert await fetcher.adopt(training, giver.member.id) is None


async def test_the_donor_of_the_other_parameters_is_asked_first(group: DonorGroup, tmp_path: Path) -> None:
    await giver_with(group, 1, tmp_path / "a")
    second = await giver_with(group, 3, tmp_path / "b")
    fetcher, training = joiner(group, tmp_path / "joiner", compared(2, order=3))
    assert held(await fetcher.adopt(training, second.member.id), BASE) == values(3)


async def test_an_outbound_only_peer_is_asked_if_no_other_holds_the_model(group: DonorGroup, tmp_path: Path) -> None:
    hidden = await giver_with(group, 1, tmp_path / "hidden", outbound_only=True)
    fetcher, training = joiner(group, tmp_path / "joiner", compared(2, order=2))
    assert held(await fetcher.adopt(training, hidden.member.id), BASE, ORDER) == values(1) + (1).to_bytes(16, "little")

    await giver_with(group, 3, tmp_path / "callable")
    assert held(await fetcher.adopt(training, hidden.member.id), BASE, ORDER) == values(3) + (3).to_bytes(16, "little")


async def test_what_arrives_damaged_is_fetched_again(group: DonorGroup, tmp_path: Path) -> None:
    giver = await giver_with(group, 1, tmp_path / "giver")
    damaged = []

    def flip_once(frame: FetchFrame) -> FetchFrame:
        if isinstance(frame, FetchChunk) and frame.index == 1 and not damaged:
            damaged.append(frame)
            return replace(frame, data=bytes(len(frame.data)))
        return frame

    giver.tamper = flip_once
    fetcher, training = joiner(group, tmp_path / "joiner", compared(2, order=1))
    assert held(await fetcher.adopt(training, giver.member.id), BASE) == values(1)
    assert damaged


@pytest.mark.parametrize(("changes", "parts"), [(False, [0, 1, 2, 3]), (True, [0, 1, 0, 1, 2, 3])])
async def test_after_a_break_whole_parts_are_kept_unless_the_peer_has_others(
    group: DonorGroup, tmp_path: Path, changes: bool, parts: list[int]
) -> None:
    first = WholeTensor("adapter", "uint8", (PART_BYTES + 3,))
    giver = await giver_with(group, 1, tmp_path / "giver")
    own = FrozenDigests({"adapter": b"00000002", **compared(2, order=1).tensors})
    fetcher, training = joiner(group, tmp_path / "joiner", own)
    training.frozen = FrozenTensors(tensors=(first, BASE, ORDER))

    def give(seed: int) -> bytes:
        given = [values(seed)[: first.shape[0]], values(1)]
        giver.begun_with = FrozenDigests({"adapter": b"%08d" % seed, **compared(1, order=1).tensors})
        giver.rest = FrozenTensors(tensors=(first, BASE, ORDER), files=(f"frozen-{seed}-0.safetensors",))
        write_tensors(giver.folder / giver.rest.files[0], [entry_of(first), entry_of(BASE)], given, {})
        return b"".join(given)

    expected = [give(3)]

    def break_once(frame: FetchFrame) -> FetchFrame:
        if isinstance(frame, FetchChunk) and giver.given == [0, 1] and len(giver.headers) == 1:
            expected.append(give(4 if changes else 3))
            raise StreamBrokenError("broken by the test")
        return frame

    giver.tamper = break_once
    assert held(await fetcher.adopt(training, giver.member.id), first, BASE) == expected[1]
    assert giver.given == parts


@pytest.mark.parametrize("skip", [0, 5, 16, 21, BASE.shape[0] + 20, BASE.shape[0] + 99])
async def test_values_are_read_from_any_byte_on(group: DonorGroup, tmp_path: Path, skip: int) -> None:
    giver = await giver_with(group, 1, tmp_path / "giver")
    order = giver.rest.small["order"]
    read = values_of(giver.rest, giver.folder, ["order", "base", "order"], skip)
    assert b"".join(read) == (order + values(1) + order)[skip:]


async def test_a_tensor_that_only_one_of_them_has_is_named(group: DonorGroup, tmp_path: Path) -> None:
    giver = await giver_with(group, 1, tmp_path / "giver")
    fetcher, training = joiner(group, tmp_path / "joiner", compared(1, order=1, mask=b"12345678"))
    with pytest.raises(SchemaMismatchError, match="that of n0: only one of the two models has mask"):
        await fetcher.adopt(training, giver.member.id)


async def test_when_nobody_is_left_who_holds_the_model_it_says_so(group: DonorGroup, tmp_path: Path) -> None:
    fetcher, training = joiner(group, tmp_path / "joiner", compared(1))
    with pytest.raises(ModelMissingError, match="no running node has"):
        await fetcher.adopt(training, NodeId("n0", 1))
