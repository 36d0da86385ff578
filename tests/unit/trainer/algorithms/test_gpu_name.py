"""What a trainer tells of its GPU: the same in every version of torch, and nothing where NCCL would fail."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest
import torch

from adpsgd_node.trainer.algorithms.baselines import world
from adpsgd_node.trainer.algorithms.baselines.world import name_gpu
from support.fake_driver import build_cuda

SECOND = torch.device("cuda", 1)
UUID_OF_SECOND = "01ababab-abab-abab-abab-abababababab"


def show(monkeypatch: pytest.MonkeyPatch, **properties: object) -> None:
    """Patch torch to report these properties of a GPU."""
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(**properties))


def test_a_trainer_without_a_gpu_names_none() -> None:
    assert name_gpu(torch.device("cpu")) == ""


def test_torch_and_the_driver_give_a_gpu_the_same_name(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    show(monkeypatch, name="NVIDIA H200", uuid=UUID(UUID_OF_SECOND))
    assert name_gpu(SECOND) == UUID_OF_SECOND
    show(monkeypatch, name="NVIDIA H200")  # as torch 2.4
    monkeypatch.setattr(world, "DRIVER", str(build_cuda(tmp_path)))
    assert name_gpu(SECOND) == UUID_OF_SECOND
    assert name_gpu(torch.device("cuda", 0)) != UUID_OF_SECOND


def test_an_instance_of_a_gpu_cannot_take_part_in_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    show(monkeypatch, name="NVIDIA A100-SXM4-40GB MIG 1g.5gb", uuid=UUID(UUID_OF_SECOND))
    assert name_gpu(SECOND) == ""


def test_a_gpu_that_nothing_names_is_no_error_but_a_warning(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    show(monkeypatch, name="AMD Instinct MI300X")
    monkeypatch.setattr(world, "DRIVER", str(tmp_path / "none.so"))
    with pytest.warns(RuntimeWarning, match="cannot identify cuda:1") as warned:
        assert name_gpu(SECOND) == ""
    assert len(warned) == 1
