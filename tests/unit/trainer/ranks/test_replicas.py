"""Other ranks add the deltas that rank 0 adds, at the same steps, to a whole replica or to their rows of it."""

from __future__ import annotations

import copy
from itertools import product

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.tensor import Shard

from adpsgd_node.model_buffer import Layout, StagedModelBuffer
from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.rank_roles.follow import FollowingReplica
from adpsgd_node.trainer.tensors.inventory import Inventory, take_inventory
from support.delayed_copy_engine import DelayedCopyEngine
from support.mesh import RANKS, Mesh
from support.replicas import DTYPES, bind, whole

pytestmark = pytest.mark.extended

STEPS, SHARDED_STEPS = 60, 80
PLAIN_AND_NARROW = (torch.float32, torch.bfloat16)


@pytest.mark.parametrize(("dtype", "slots"), [*product(DTYPES, [4]), *product(PLAIN_AND_NARROW, [1, 100])])
def test_replicas_are_equal_at_each_step_however_late_copies_are(dtype: torch.dtype, slots: int) -> None:
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    model = nn.Sequential(nn.Linear(5, 30), nn.BatchNorm1d(30), nn.Linear(30, 2)).to(dtype)
    other = copy.deepcopy(model)
    lead = bind(model, "staged-delayed", max_device_bytes=64 * slots)
    memory = RankMemory.create(1, lead.model_buffer.slots, lead.replica.rows)
    lead.replica.orders = memory.orders
    engine = DelayedCopyEngine()
    follower = FollowingReplica(take_inventory(other), lead.model_buffer, memory, 1, engine)

    def update() -> None:
        """Step both optimizers: the same gradients, after the same deltas."""
        follower.due = memory.orders.written
        follower.before_step()
        assert all(map(torch.equal, model.parameters(), other.parameters()))
        with torch.no_grad():
            for one, two in zip(model.parameters(), other.parameters(), strict=True):
                one.mul_(0.9).add_(0.01)
                two.mul_(0.9).add_(0.01)
        follower.after_step()

    for _ in range(STEPS):
        for chunk, (start, stop) in enumerate(lead.model_buffer.layout.chunks):
            if rng.random() < 0.3:
                lead.model_buffer.add_delta(chunk, rng.standard_normal(stop - start).astype(np.float32))
        lead.round(update)
        if rng.random() < 0.5:  # else the slots of its deltas stay held
            engine.advance(1 << 20)
    assert memory.orders.written > STEPS // 4, "hardly a delta came"


def test_a_late_rank_finds_its_deltas_though_rank_0_has_published_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("adpsgd_node.model_buffer.staged.SMALL_SLOT_BYTES", 0)
    model = whole(nn.Linear(8, 8, bias=False))
    other, wanted = copy.deepcopy(model), model.weight.detach() + 15
    lead = bind(model, "staged")
    memory = RankMemory.create(1, lead.model_buffer.slots, lead.replica.rows)
    lead.replica.orders = memory.orders
    follower = FollowingReplica(take_inventory(other), lead.model_buffer, memory, 1, BlockingCopyEngine())
    for delta in (1, 2, 4, 8):
        lead.add("weight", delta)
        lead.round()
        lead.replica.flush()  # waits for no other rank
    for _ in range(8):
        follower.due = memory.orders.written
        follower.before_step()
        assert torch.equal(model.weight, other.weight)
        lead.round()
    assert torch.equal(other.weight, wanted)


def divided(dtype: torch.dtype, rank: int) -> Inventory:
    """Return a model whose parameters give away only this rank's rows, as a `DTensor` does."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 31), nn.BatchNorm1d(31), nn.Linear(31, 1)).to(dtype)
    for parameter in model.parameters():
        parameter.device_mesh, parameter.placements = Mesh(rank), [Shard(0)]  # type: ignore[attr-defined]
        rows = torch.chunk(parameter.data, RANKS)
        own = rows[rank] if rank < len(rows) else parameter.data[:0]
        parameter.to_local = lambda own=own: own  # type: ignore[attr-defined]
    return take_inventory(model)


def move_rows(model: nn.Module) -> None:
    """Move this rank's rows to other memory, as the first forward pass does in older versions of torch."""
    for parameter in model.parameters():
        old = parameter.to_local()  # type: ignore[operator]
        moved = old.clone()
        old.fill_(float("nan"))
        parameter.to_local = lambda moved=moved: moved  # type: ignore[method-assign,assignment]


@pytest.mark.parametrize(("dtype", "rows"), [*product(DTYPES, [100]), *product(PLAIN_AND_NARROW, [1])])
def test_ranks_have_all_deltas_in_the_end_however_late_copies_are(dtype: torch.dtype, rows: int) -> None:
    rng = np.random.default_rng(1)
    inventories = [divided(dtype, rank) for rank in range(RANKS)]
    layout = Layout.build(inventories[0].specs, 64)
    model_buffer = StagedModelBuffer.create(layout)
    engines = [DelayedCopyEngine() for _ in range(RANKS)]

    def process() -> None:
        while model_buffer.process_slots():
            pass

    lead = StagedReplica(
        inventories[0], model_buffer, engines[0], process, max_device_bytes=64 * rows, clock=lambda: 0.0
    )
    memory = RankMemory.create(RANKS - 1, model_buffer.slots, lead.rows)
    lead.orders = memory.orders
    other = FollowingReplica(inventories[1], model_buffer, memory, 1, engines[1])
    for replica in (lead, other):
        replica.write_initial_values()
    initial = model_buffer.live.copy()
    for replica in (lead, other):
        replica.bind(from_live=True)
    for inventory in inventories:
        move_rows(inventory.model)
    total = np.zeros_like(initial)

    def step() -> None:
        model_buffer.request_publication(range(len(layout.chunks)))
        lead.before_step()
        other.due = memory.orders.written
        other.before_step()
        for replica in (lead, other):
            replica.after_step()
        other.due = memory.orders.written  # by the record after the step
        other.before_step()
        model_buffer.header.step += 1
        process()

    for _ in range(SHARDED_STEPS):
        for chunk, (start, stop) in enumerate(layout.chunks):
            if rng.random() < 0.3:
                delta = rng.integers(-3, 4, stop - start).astype(np.float32) / 4
                model_buffer.add_delta(chunk, delta)
                total[start:stop] += delta
        step()
        engines[rng.integers(RANKS)].advance(int(rng.integers(100)))
    for _ in range(3 * SHARDED_STEPS):  # no further deltas: all are to arrive
        step()
        for engine in engines:
            engine.advance(1 << 20)
    scratch = np.empty(model_buffer.longest, np.float32)
    view = np.concatenate([model_buffer.whole_view(chunk, scratch).copy() for chunk in range(len(layout.chunks))])
    precise = dtype in (torch.float32, torch.float64)
    for placement in layout.placements[:6]:  # the parameters; a variance is kept above 0
        place = slice(placement.start, placement.stop)
        np.testing.assert_allclose(view[place], (initial + total)[place], atol=1e-5 if precise else 2e-3)
        parts = [dict(inventory.model.named_parameters()).get(placement.spec.name) for inventory in inventories]
        if parts[0] is not None and parts[1] is not None:
            joined = torch.cat([part.to_local() for part in parts])  # type: ignore[attr-defined]
            own = joined.float().reshape(-1).detach().numpy()
            np.testing.assert_allclose(own, view[place], atol=1e-5 if precise else 0.1)
