"""`up --per-gpu` where NVIDIA's management library is missing: on AMD's GPUs, and in some containers."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from adpsgd_cli.per_gpu import usable_gpu
from adpsgd_cli.per_gpu.usable_gpu import Gpu
from adpsgd_node.errors import ConfigError

VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES")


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
def test_torch_says_how_much_of_the_list_it_can_use(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    count: int,
    environ: dict[str, str],
    names: list[str],
) -> None:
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
def test_gpus_of_amd_are_named_by_the_variable_that_torch_reads_there(
    monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], names: list[str], first: dict[str, str]
) -> None:
    show(monkeypatch, 2, amd=True, **environ)
    assert usable_gpu.usable_gpus() == names
    assert usable_gpu.device_environment(names[0]) == first


@pytest.mark.parametrize(
    ("environ", "told"),
    [
        ({"NVIDIA_VISIBLE_DEVICES": "void"}, "NVIDIA_VISIBLE_DEVICES=void hides all GPUs from this container"),
        ({"CUDA_VISIBLE_DEVICES": "NoDevFiles"}, "PyTorch sees no GPU with CUDA_VISIBLE_DEVICES=NoDevFiles"),
        ({}, "check the driver with `nvidia-smi`"),
    ],
)
def test_what_hides_all_gpus_is_named(monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], told: str) -> None:
    show(monkeypatch, 0, **environ)
    with pytest.raises(ConfigError, match=told):
        usable_gpu.usable_gpus()


def test_without_a_gpu_of_amd_the_advice_is_for_its_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    show(monkeypatch, 0, amd=True)
    with pytest.raises(ConfigError, match="used: check the driver with `amd-smi list`$"):
        usable_gpu.usable_gpus()


def test_a_torch_without_cuda_is_refused_where_there_are_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "list_gpus", lambda: [Gpu("GPU-a")])
    monkeypatch.setattr(usable_gpu, "version", lambda _: "2.13.0+cpu")
    with pytest.raises(ConfigError, match="needs a PyTorch with CUDA"):
        usable_gpu.usable_gpus()
