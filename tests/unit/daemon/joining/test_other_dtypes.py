"""A node joins and finishes beside peers that have their frozen base in other dtypes, or is refused with both named."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.joining.precision import differing_values
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.finishing.finish import FrozenCheck
from adpsgd_node.daemon.joining.fetch import FrozenFetcher
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.checkpoint_bench import LONG_S
from support.donor_group import RUN, DonorGroup, DonorNode
from support.quantized import EightBit, FourBit, Plain, Tuned, digests_of, saved


class Joiner:
    """A daemon with the script's model, and one peer that has `theirs`."""

    def __init__(self, model: nn.Module, folder: Path) -> None:
        self.group, self.folder = DonorGroup(elements=100, chunk_bytes=64), folder
        self.frozen = FrozenSaver(take_inventory(model), "")
        self.training = TrainerView(self.group.layout.chunk_bytes)
        self.training.attach(tuple(placement.spec for placement in self.group.layout.placements))
        self.training.initial_digests = self.training.final_digests = digests_of(model)
        self.training.frozen = self.frozen.capture()
        self.transport = self.group.network.transport(Address("joiner:1"))
        self.offers = PeerOffers(
            NodeId("joiner", 1),
            RUN,
            TrainingTerms("ad-psgd"),
            self.transport,
            random.Random(0),
            Run(),
            initial_digests=lambda: self.training.initial_digests,
        )

    async def meet(self, theirs: nn.Module) -> DonorNode:
        peer = await self.group.add(bytes_per_s=1 << 30)
        peer.folder = self.folder / "peer"
        peer.rest = saved(theirs, peer.folder)
        peer.begun_with = peer.ended_with = digests_of(theirs)
        return peer

    async def adopt(self) -> Path | None:
        fetcher = FrozenFetcher(RUN, self.transport, self.offers, lambda: self.group.members, lambda: self.folder)
        async with asyncio.timeout(LONG_S):
            path = await fetcher.adopt(self.training, self.group.members[0].id)
        self.frozen.load_files([str(path)] if path else [], asked_for=True)
        return path

    async def difference_at_end(self, peer: DonorNode, *, outbound_only: bool = False) -> str:
        member = replace(peer.member, phase=Phase.AGREED, compared=peer.ended_with.digest, outbound_only=outbound_only)
        compared = asyncio.Event()
        check = FrozenCheck(self.training, lambda: [member], self.offers, Tasks(lambda *_: None), compared.set)
        check.compare()
        if not check.is_done:
            await asyncio.wait_for(compared.wait(), LONG_S)
        return check.difference


@pytest.mark.parametrize("kind", [Plain, FourBit, EightBit])
@pytest.mark.parametrize("dtype", [torch.float16, torch.float32])
async def test_the_same_base_in_another_precision_is_not_copied_and_ends_well(kind, dtype, tmp_path: Path) -> None:
    joiner = Joiner(Tuned(kind, dtype), tmp_path)
    peer = await joiner.meet(Tuned(kind))
    offers, _ = await joiner.offers.ask(joiner.group.members, joiner.group.layout)
    assert [offer.has_model for offer in offers] == [True]
    assert await joiner.adopt() is None
    assert await joiner.difference_at_end(peer) == ""
    assert await joiner.difference_at_end(peer, outbound_only=True) == ""


async def test_another_base_in_another_dtype_is_named_at_the_start_and_at_the_end(tmp_path: Path) -> None:
    joiner = Joiner(Tuned(Plain, torch.float16, seed=1), tmp_path)
    peer = await joiner.meet(Tuned(Plain))
    with pytest.raises(SchemaMismatchError, match=r"base\.0\.weight \(float16 here, bfloat16 there\)"):
        await joiner.offers.ask(joiner.group.members, joiner.group.layout)
    assert "differ in tensors that nodes do not average: base.0.weight" in await joiner.difference_at_end(peer)


@pytest.mark.parametrize("kind", [Plain, FourBit, EightBit])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
async def test_another_base_is_copied_into_the_dtype_of_the_script(kind, dtype, tmp_path: Path) -> None:
    model, theirs = Tuned(kind, dtype, seed=1), Tuned(kind)
    joiner = Joiner(model, tmp_path)
    await joiner.meet(theirs)
    assert await joiner.adopt() is not None
    assert differing_values(digests_of(model), digests_of(theirs)) == []


async def test_a_base_that_has_passed_through_another_dtype_is_still_alike(tmp_path: Path) -> None:
    first = Tuned(Plain, torch.float16)
    joiner = Joiner(Tuned(Plain, torch.float16, seed=1), tmp_path)
    await joiner.meet(Tuned(lambda weight: Plain(weight.bfloat16()), torch.float16))
    await joiner.adopt()
    ours = FrozenDigests(joiner.frozen.comparison.at_start(), joiner.frozen.samples())
    assert differing_values(ours, digests_of(first)) == []


async def test_a_tensor_of_another_shape_is_refused_though_it_has_as_many_bytes(tmp_path: Path) -> None:
    joiner = Joiner(Tuned(lambda weight: Plain(weight.reshape(160, 640))), tmp_path)
    await joiner.meet(Tuned(Plain))
    with pytest.raises(SchemaMismatchError, match=r"bfloat16\[160, 640\] in this script and bfloat16\[320, 320\] in"):
        await joiner.adopt()
