"""What a model file may hold can be read by the safetensors that is installed, or is refused before training."""

from __future__ import annotations

import importlib.metadata
from pathlib import Path

import pytest
import safetensors
import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import nn

from adpsgd_node.checkpoint import model_file
from adpsgd_node.checkpoint.model_draft import write_tensors
from adpsgd_node.checkpoint.model_file import StoredEntry, storable
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model import inventory
from adpsgd_node.trainer.model.inventory import dtype_name, dtype_problem, take_inventory

DTYPES = sorted(
    {each for each in vars(torch).values() if isinstance(each, torch.dtype) and storable(dtype_name(each))}, key=str
)


@pytest.mark.parametrize("dtype", DTYPES, ids=dtype_name)
def test_every_dtype_that_we_write_is_read_as_it_was(dtype: torch.dtype, tmp_path: Path) -> None:
    path, tensor = tmp_path / "model.safetensors", torch.arange(48, dtype=torch.uint8).view(dtype)
    if dtype is torch.bool:
        tensor = torch.tensor([True, False])
    write_tensors(
        path, [StoredEntry("x", dtype_name(dtype), tuple(tensor.shape), tensor.nbytes)], host_parts(tensor), {}
    )
    with safetensors.safe_open(path, "pt") as file:
        for read in (file.get_tensor("x"), safetensors.torch.load_file(path)["x"]):
            assert (read.dtype, read.shape) == (dtype, tensor.shape)
            assert read.view(torch.uint8).tolist() == tensor.view(torch.uint8).tolist()
    assert not dtype_problem(dtype)


def test_all_dtypes_of_the_format_are_tried() -> None:
    assert {dtype_name(dtype) for dtype in DTYPES} >= set(model_file._CODES)


def test_dtype_that_an_old_library_cannot_read_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(data: bytes) -> dict[str, torch.Tensor]:
        if b"C64" in data:
            raise SafetensorError("Error while deserializing header: InvalidHeaderDeserialization")
        return read(data)

    read = safetensors.torch.load
    monkeypatch.setattr(safetensors.torch, "load", load)
    monkeypatch.setattr(inventory, "version", lambda name: "0.5.3")
    dtype_problem.cache_clear()
    model = nn.Linear(2, 1)
    take_inventory(model)
    model.register_buffer("wave", torch.zeros(2, dtype=torch.complex64))
    wanted = next(each for each in importlib.metadata.requires("adpsgd-node") or () if "safetensors" in each)
    message = f"wave is complex64, which the installed safetensors 0.5.3 cannot read: run pip install '{wanted}'"
    try:
        with pytest.raises(ModelError) as raised:
            take_inventory(model)
    finally:
        dtype_problem.cache_clear()
    assert str(raised.value) == message
