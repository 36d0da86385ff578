"""Page-lock memory that two processes share, as a node does, and copy to and from it beside small copies."""

from __future__ import annotations

import mmap
import os
import time

import torch

from adpsgd_node.system.linux import memory_file

__all__ = ["pages"]

CHUNK_ELEMENTS = 1 << 18


def pages(size: int) -> dict[str, object]:
    """size: bytes of the mapping."""
    if not torch.cuda.is_available():
        return {"skipped": "no CUDA device", "ok": True}
    torch.zeros(1, device="cuda")
    runtime = torch.cuda.cudart()
    host = _mapped(size)
    began = time.perf_counter()
    code = int(runtime.cudaHostRegister(host.data_ptr(), size, 0))
    found: dict[str, object] = {
        "error of cudaHostRegister": code,
        "s to register a GB": round((time.perf_counter() - began) * 1e9 / size, 3),
        "is pinned": host.is_pinned() if code == 0 else None,
    }
    device, side = torch.ones(size // 4, device="cuda"), torch.cuda.Stream()
    shares = []
    for name, target, source in (("GB/s to the host", host, device), ("GB/s to the device", device, host)):
        torch.cuda.synchronize()
        with torch.cuda.stream(side):
            began = time.perf_counter()
            for _ in range(4):
                target.copy_(source, non_blocking=True)
            issued = time.perf_counter() - began
            side.synchronize()
            took = time.perf_counter() - began
        found[name] = round(4 * size / took / 1e9, 1)
        shares.append(issued / took)
    found["share of a copy that its call takes"] = round(max(shares), 3)
    found["ms of item() meanwhile"] = {
        "in one piece": _item_ms(host, device, side, 1),
        "in pieces of 32 MiB": _item_ms(host, device, side, max(1, size >> 25)),
    }
    arrived = bool((host == 1).all())
    runtime.cudaHostUnregister(host.data_ptr())
    found["ok"] = code == 0 and arrived and max(shares) < 0.5
    return found


def _mapped(size: int) -> torch.Tensor:
    fd = memory_file("pages")
    os.ftruncate(fd, size)
    mapping = mmap.mmap(fd, size)
    os.close(fd)
    return torch.frombuffer(mapping, dtype=torch.float32)


def _item_ms(host: torch.Tensor, device: torch.Tensor, side: torch.cuda.Stream, pieces: int) -> float:
    """Read one number while a copy to the host is under way, as `loss.item()` does."""
    one = torch.ones(1, device="cuda")
    torch.cuda.synchronize()
    with torch.cuda.stream(side):
        for target, source in zip(host.chunk(pieces), device.chunk(pieces), strict=True):
            target.copy_(source, non_blocking=True)
    began = time.perf_counter()
    one.item()
    took = time.perf_counter() - began
    torch.cuda.synchronize()
    return round(took * 1e3, 3)
