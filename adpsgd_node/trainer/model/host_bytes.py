"""Copy many small tensors to the host together, as each copy of its own would make the host wait for the device."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch

from adpsgd_node.trainer.device.reader import host_parts

BATCH_BYTES = 16 << 20
"""Most bytes that are gathered on a device for one copy, unless a single tensor has more."""

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""A dtype for each size of an element. Devices can concatenate these, unlike some 8-bit floats."""


def spread(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Return about `count` evenly spread elements of a tensor. The same ones are chosen in any memory format."""
    chosen = tensor.reshape(-1)[:: max(1, -(-tensor.numel() // count))]
    return chosen if tensor.is_contiguous() else chosen.clone()  # a view would keep the whole reshaped copy alive


def host_bytes(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return the bytes of each tensor in row-major order, by name. Call it in the training thread."""
    found = dict.fromkeys(tensors, b"")
    for batch in _batches(tensors):
        flat = list(batch.values())
        data, at = b"".join(host_parts(torch.cat(flat) if len(flat) > 1 else flat[0])), 0
        for name, tensor in batch.items():
            found[name] = data[at : at + tensor.nbytes]
            at += tensor.nbytes
    return found


def _batches(tensors: Mapping[str, torch.Tensor]) -> Iterator[dict[str, torch.Tensor]]:
    """Yield the tensors that have elements, flattened, in groups that can be concatenated."""
    batches: dict[object, dict[str, torch.Tensor]] = {}
    sizes: dict[object, int] = {}
    for name, tensor in tensors.items():
        if not tensor.numel():
            continue
        key = tensor.device, tensor.itemsize
        if key in batches and sizes[key] + tensor.nbytes > BATCH_BYTES:
            yield batches.pop(key)
            del sizes[key]
        flat = tensor.detach().reshape(-1) if tensor.numel() > 1 else tensor.detach().as_strided((1,), (1,))
        batches.setdefault(key, {})[name] = flat.view(_INTEGERS.get(tensor.itemsize, tensor.dtype))
        sizes[key] = sizes.get(key, 0) + tensor.nbytes
    yield from batches.values()
