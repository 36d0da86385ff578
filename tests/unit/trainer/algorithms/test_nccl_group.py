"""The process group of NCCL is built as each version of torch wants it. No GPU runs here: the class is a double."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup


class Group:
    Options = SimpleNamespace

    def __init__(self, store, rank, size, options, *device) -> None:
        self.given = rank, size, *device


@pytest.mark.parametrize(("second", "more"), [(Group, (torch.device("cuda:0"),)), (object, ())], ids=["2.16", "2.14"])
def test_a_group_that_binds_a_gpu_is_given_that_of_the_model(second, more, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Group, raising=False)
    monkeypatch.setattr(dist, "ProcessGroupNCCL2", second, raising=False)
    world = SimpleNamespace(rank=1, size=2, device=torch.device("cuda:0"))

    assert TrainerGroup._nccl(world, None).given == (1, 2, *more)
