"""Which devices get a node: CUDA's rules for its list, MIG instances, and what is told of the rest."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_cli.per_gpu.usable_gpu import Gpu, choose_devices, list_gpus
from support.fake_driver import build_nvml

TWO = [Gpu("GPU-8932f937-d72c"), Gpu("GPU-89aa0000-1111")]
SPLIT = [Gpu("GPU-a"), Gpu("GPU-b", split=True, instances=("MIG-1", "MIG-2")), Gpu("GPU-c", split=True)]


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(build_nvml(tmp_path_factory.mktemp("nvml")))


@pytest.mark.parametrize(
    ("listed", "names", "told"),
    [
        (None, ("0", "1"), ""),
        ("1,0", ("1", "0"), ""),
        (" 1 , 0", ("1", "0"), ""),
        ("0,-1,1", ("0",), "(ignored: -1, 1"),
        ("0,9,1", ("0",), "'9' in CUDA_VISIBLE_DEVICES does not name one of this machine's 2 GPUs"),
        ("0,GPU-89aa", ("0",), "(ignored: GPU-89aa"),
        ("GPU-89aa,GPU-8932f937", ("GPU-89aa", "GPU-8932f937"), ""),
        ("GPU-89aa,0", ("GPU-89aa",), "(ignored: 0"),
        ("GPU-89aa,GPU-89", ("GPU-89aa",), "(ignored: GPU-89"),  # two begin so
        ("0,0", (), "lists 0 twice"),
        ("GPU-89aa,GPU-89aa0", (), "lists GPU-89aa0 twice"),
        ("", (), "CUDA_VISIBLE_DEVICES= hides all GPUs"),
        ("-1", (), "CUDA_VISIBLE_DEVICES=-1 hides all GPUs"),
        ("NoDevFiles", (), "CUDA_VISIBLE_DEVICES=NoDevFiles hides all GPUs"),
        ("none", (), "CUDA_VISIBLE_DEVICES=none hides all GPUs"),
        ("void", (), "CUDA_VISIBLE_DEVICES=void hides all GPUs"),
        ("2,0", (), "CUDA_VISIBLE_DEVICES=2,0 hides all GPUs"),
    ],
)
def test_a_list_shows_what_it_shows_to_cuda_and_the_rest_is_told(
    listed: str | None, names: tuple[str, ...], told: str
) -> None:
    choice = choose_devices(listed, TWO)
    assert choice.names == names
    assert told in " ".join(choice.left_out)
    assert bool(choice.left_out) == bool(told)


@pytest.mark.parametrize(
    ("listed", "names"),
    [
        (None, ("GPU-a", "MIG-1", "MIG-2")),
        ("1", ("MIG-1", "MIG-2")),
        ("0,1", ("GPU-a", "MIG-1", "MIG-2")),
        ("GPU-b,GPU-a", ("MIG-1", "MIG-2", "GPU-a")),
        ("MIG-2,MIG-1", ("MIG-2", "MIG-1")),
        ("MIG-2,GPU-b", ("MIG-2", "MIG-1")),
    ],
)
def test_each_instance_of_a_gpu_in_mig_mode_counts_as_a_device(listed: str | None, names: tuple[str, ...]) -> None:
    assert choose_devices(listed, SPLIT).names == names


def test_a_gpu_that_is_here_and_cannot_be_used_is_named_with_the_way_out() -> None:
    empty, lost, lost_too = choose_devices(
        None, [SPLIT[2], Gpu("", fault="GPU is lost"), Gpu("", fault="GPU is lost")]
    ).left_out
    assert "GPU 0 (GPU-c) is in MIG mode without a compute instance" in empty
    assert "nvidia-smi -i 0 -mig 0" in empty
    assert ("GPU 1 is not used" in lost, "GPU 2 is not used" in lost_too) == (True, True)


def test_the_driver_shows_gpus_and_their_instances_without_those_of_other_jobs(
    library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAKE_GPUS", "taken GPU-a GPU-b/MIG-1/MIG-2 GPU-c/ lost")
    assert list_gpus(library) == [*SPLIT, Gpu("", fault="GPU is lost")]


def test_without_a_driver_there_are_no_gpus(library: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("FAKE_GPUS", raising=False)
    assert list_gpus(library) == []
    assert list_gpus(str(tmp_path / "none.so")) == []
