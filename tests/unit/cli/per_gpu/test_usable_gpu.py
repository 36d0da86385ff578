"""Which devices get a node, with NVIDIA's management library and without it, and what is told of the rest."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from pathlib import Path

import pynvml
import pytest

from adpsgd_cli.per_gpu import usable_gpu
from adpsgd_cli.per_gpu.usable_gpu import Gpu, choose_devices, list_gpus
from adpsgd_node.errors import ConfigError
from support.fake_driver import build_nvml

VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")
TWO = [Gpu("GPU-8932f937-d72c"), Gpu("GPU-89aa0000-1111")]
SPLIT = [Gpu("GPU-a"), Gpu("GPU-b", split=True, instances=("MIG-1", "MIG-2")), Gpu("GPU-c", split=True)]


def show(monkeypatch: pytest.MonkeyPatch, count: int, *, amd: bool = False, **environ: str) -> None:
    """Have torch see so many GPUs; MIG-lost is none, alone as in a list."""

    def ask(environment: Mapping[str, str]) -> tuple[int, bool]:
        return 0 if "MIG-lost" in environment.values() else count, amd

    for variable in VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(usable_gpu, "list_gpus", list)
    monkeypatch.setattr(usable_gpu, "_ask_torch", ask)


@pytest.mark.parametrize(
    ("count", "environ", "names"),
    [
        (2, {}, ["0", "1"]),
        (1, {"CUDA_VISIBLE_DEVICES": "3,-1,1"}, ["3"]),
        (1, {"CUDA_VISIBLE_DEVICES": "MIG-1,MIG-lost,MIG-2"}, ["MIG-1", "MIG-2"]),
    ],
)
def test_torch_says_how_much_of_the_list_it_can_use(monkeypatch, capsys, count, environ, names) -> None:
    show(monkeypatch, count, **environ)
    assert usable_gpu.usable_gpus() == names
    assert ("as PyTorch cannot use them" in capsys.readouterr().err) == bool(environ)


@pytest.mark.parametrize(
    ("environ", "names", "first"),
    [
        ({"CUDA_VISIBLE_DEVICES": "2,3"}, ["2", "3"], {"CUDA_VISIBLE_DEVICES": "2"}),
        (
            {"HIP_VISIBLE_DEVICES": "2,3", "CUDA_VISIBLE_DEVICES": "0"},
            ["2", "3"],
            {"CUDA_VISIBLE_DEVICES": "2", "HIP_VISIBLE_DEVICES": "2"},
        ),
        # The runtime below HIP has taken its choice by then: HIP counts what is left.
        ({"ROCR_VISIBLE_DEVICES": "6,7"}, ["0", "1"], {"CUDA_VISIBLE_DEVICES": "0", "HIP_VISIBLE_DEVICES": "0"}),
    ],
)
def test_gpus_of_amd_are_named_by_the_variable_that_torch_reads_there(monkeypatch, environ, names, first) -> None:
    show(monkeypatch, 2, amd=True, **environ)
    assert usable_gpu.usable_gpus() == names
    assert usable_gpu.device_environment(names[0]) == first


@pytest.mark.parametrize(
    ("environ", "told"),
    [
        ({"NVIDIA_VISIBLE_DEVICES": "void"}, "NVIDIA_VISIBLE_DEVICES=void hides all GPUs from this container"),
        ({"CUDA_VISIBLE_DEVICES": "NoDevFiles"}, "PyTorch sees no GPU with CUDA_VISIBLE_DEVICES=NoDevFiles"),
        ({}, "check the driver with `nvidia-smi`"),
        ({"amd": True}, "used: check the driver with `amd-smi list`$"),
    ],
)
def test_what_hides_all_gpus_is_named(monkeypatch, environ, told) -> None:
    show(monkeypatch, 0, **environ)
    with pytest.raises(ConfigError, match=told):
        usable_gpu.usable_gpus()


def test_a_torch_without_cuda_is_refused_where_there_are_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "list_gpus", lambda: [Gpu("GPU-a")])
    monkeypatch.setattr(usable_gpu, "version", lambda _: "2.13.0+cpu")
    with pytest.raises(ConfigError, match="needs a PyTorch with CUDA"):
        usable_gpu.usable_gpus()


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
        *((none, (), f"_DEVICES={none} hides all") for none in ("", "-1", "NoDevFiles", "none", "void", "2,0")),
    ],
)
def test_a_list_shows_what_it_shows_to_cuda_and_the_rest_is_told(listed, names, told) -> None:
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


def test_the_driver_shows_gpus_and_their_instances_without_those_of_other_jobs(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(pynvml, "nvmlLib", ctypes.CDLL(str(build_nvml(tmp_path))))
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    monkeypatch.delenv("FAKE_GPUS", raising=False)
    assert list_gpus() == []
    monkeypatch.setenv("FAKE_GPUS", "taken GPU-a GPU-b/MIG-1/MIG-2 GPU-c/ lost")
    assert list_gpus() == [*SPLIT, Gpu("", fault="GPU is lost")]


def test_a_machine_without_the_drivers_library_has_no_gpus(monkeypatch) -> None:
    def missing(name: str) -> None:
        raise OSError(f"{name}: cannot open shared object file")

    monkeypatch.setattr(pynvml, "nvmlLib", None)
    monkeypatch.setattr(pynvml, "CDLL", missing)
    assert list_gpus() == []
