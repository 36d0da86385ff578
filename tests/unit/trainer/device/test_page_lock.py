"""Host memory is page-locked in parts, once for all devices, and no copy crosses the border of a part."""

from __future__ import annotations

import mmap
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from adpsgd_node.trainer.device import page_lock
from support.fake_cuda import NO_MEMORY, FakeCuda

PART = 2 * mmap.PAGESIZE


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> np.ndarray:
    """Memory of four parts, which begins and ends within a page."""
    monkeypatch.setattr(page_lock, "LOCKED_PART_BYTES", PART)
    return np.frombuffer(mmap.mmap(-1, 4 * PART), np.uint8)[64 : 3 * PART + 128]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_copies_across_the_parts_arrive_whole_and_make_nobody_wait(memory: np.ndarray, dtype: torch.dtype) -> None:
    cuda = FakeCuda()
    engine = cuda.engine(memory)
    assert list(cuda.registered.values()) == [PART - 64, PART, PART, 128]
    host = torch.from_numpy(memory).view(dtype)
    source = torch.randn(len(host)).to(dtype)
    back = torch.zeros_like(source)
    engine.to_host([(host, source)]).wait()
    engine.to_device([(back, host)]).wait()
    assert torch.equal(back, source)
    assert (cuda.launched, cuda.waited) == (8, 0)
    one_part = slice((PART - 64) // dtype.itemsize, (2 * PART - 64) // dtype.itemsize)
    engine.to_host([(host[one_part], source[one_part])])
    assert cuda.launched == 9
    engine.close()
    assert not cuda.registered


def test_the_memory_stays_locked_until_the_last_engine_is_closed(memory: np.ndarray) -> None:
    cuda = FakeCuda()
    first, second = cuda.engine(memory), cuda.engine(memory)
    first.close()
    first.close()
    assert sum(cuda.registered.values()) == memory.nbytes
    second.close()
    assert not cuda.registered


def test_if_a_part_is_refused_no_part_stays_locked(memory: np.ndarray) -> None:
    cuda = FakeCuda()
    runtime = cuda.module.cudart()
    cuda.module.cudart = lambda: SimpleNamespace(
        cudaHostRegister=lambda *given: NO_MEMORY if len(cuda.registered) == 2 else runtime.cudaHostRegister(*given),
        cudaHostUnregister=runtime.cudaHostUnregister,
    )
    with pytest.warns(RuntimeWarning, match="cannot page-lock"):
        engine = cuda.engine(memory)
    assert not cuda.registered
    assert engine.to_host([(torch.from_numpy(memory), torch.ones(len(memory), dtype=torch.uint8))]).done()
    assert memory.all()
    engine.close()
