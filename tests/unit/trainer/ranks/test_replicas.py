"""Another rank adds the deltas that rank 0 adds, at the same steps: the replicas stay equal bit by bit."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.model.inventory import take_inventory
from adpsgd_node.trainer.ranks.follow import FollowingReplica
from support.delayed_copy_engine import DelayedCopyEngine
from support.replicas import DTYPES, bind, whole

STEPS = 60


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("slots", [1, 4, 100])
def test_replicas_are_equal_at_each_step_however_late_copies_are(dtype: torch.dtype, slots: int) -> None:
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    model = nn.Sequential(nn.Linear(5, 30), nn.BatchNorm1d(30), nn.Linear(30, 2)).to(dtype)
    other = copy.deepcopy(model)
    lead = bind(model, "staged-delayed", max_device_bytes=64 * slots)
    assert isinstance(lead.model_buffer, StagedModelBuffer)
    assert isinstance(lead.replica, StagedReplica)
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
    assert isinstance(lead.model_buffer, StagedModelBuffer)
    assert isinstance(lead.replica, StagedReplica)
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
