"""A state that is written piece by piece is a file that `torch.load` reads as if `torch.save` had written it."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest
import torch

from adpsgd_node.trainer.checkpoint import state_file
from adpsgd_node.trainer.checkpoint.state_file import storage_bytes, write_state
from adpsgd_node.trainer.device import reader


def tensors() -> dict[str, torch.Tensor]:
    flat = torch.randn(100)
    return {
        "view": flat[10:30].view(4, 5),
        "same storage": flat,
        "same storage, other dtype": flat.view(torch.int32),
        "channels last": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        "bfloat16": torch.randn(77).bfloat16(),
        "float8": torch.randn(9).to(torch.float8_e4m3fn),
        "bool": torch.randn(3) > 0,
        "scalar": torch.tensor(3.0),
    }


@pytest.mark.parametrize("mmap", [False, True], ids=["read", "mapped"])
@pytest.mark.parametrize("large", [False, True], ids=["small", "zip64"])
def test_torch_loads_all_kinds_of_tensors(tmp_path: Path, monkeypatch, mmap: bool, large: bool) -> None:
    monkeypatch.setattr(reader, "PART_BYTES", 48)
    monkeypatch.setattr(state_file, "PART_BYTES", 48)
    monkeypatch.setattr(state_file, "SYNC_BYTES", 4000)
    if large:  # offsets and sizes are then stored as in a file of many gigabytes
        monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 100)
    far, path = tensors(), tmp_path / "trainer.pt"
    state = {"near": tensors(), "far": far, "empty": [torch.empty(0), torch.empty(0, 2, dtype=torch.int64)]}
    with path.open("wb") as file:
        sparse = torch.eye(3).to_sparse()
        write_state(file, state | {"sparse": sparse}, [*map(storage_bytes, far.values())], reader.HostReader().read)
    stored = torch.load(path, weights_only=True, mmap=mmap)
    assert torch.equal(stored.pop("sparse").to_dense(), torch.eye(3))
    torch.testing.assert_close(stored, state, rtol=0, atol=0, check_stride=True)
    assert all(one.untyped_storage().data_ptr() % 64 == 0 for one in stored["far"].values())
    with zipfile.ZipFile(path) as archive:
        assert archive.testzip() is None, "the checksums are right"
