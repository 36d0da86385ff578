"""Find the tensors outside the model buffer that training changes, such as counters or a codebook in frozen parameters.

An agreed or a kept model carries one node's values of them, as the content of a safetensors file. Runs on rank 0.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Sequence

import safetensors.torch
import torch
from safetensors import SafetensorError

from adpsgd_node.checkpoint.models.kept_file import MAX_CHANGED_BYTES
from adpsgd_node.trainer.model.frozen import FrozenTensor
from adpsgd_node.trainer.model.host_bytes import host_bytes, spread

SAMPLES = 4096
"""Elements of each tensor that are compared. A write through `.data` leaves no other trace."""
MAX_VALUE_BYTES = MAX_CHANGED_BYTES - (1 << 20)
"""Leaves room for the names."""


class ChangedTensors:
    """Compares the frozen parameters and integer buffers of one model with their values at `join`."""

    def __init__(self, tensors: Sequence[FrozenTensor]) -> None:
        self._tensors = {each.name: each for each in tensors if not each.added and each.whole is None}
        self._at_start = _samples(self._current(self._tensors))
        self._changed: set[str] = set()

    def encoded(self) -> bytes:
        """Return the changed tensors, the smallest first as far as there is room; empty if none has changed."""
        unchanged = self._current(self._tensors.keys() - self._changed)
        self._changed |= {name for name, sample in _samples(unchanged).items() if sample != self._at_start.get(name)}
        changed = sorted(self._current(self._changed).items(), key=lambda one: (one[1].nbytes, one[0]))
        totals = itertools.accumulate(tensor.nbytes for _, tensor in changed)
        fitting = changed[: sum(total <= MAX_VALUE_BYTES for total in totals)]
        chosen = {name: tensor.to("cpu", copy=True).contiguous() for name, tensor in fitting}
        data = safetensors.torch.save(chosen) if chosen else b""
        return data if len(data) <= MAX_CHANGED_BYTES else b""

    def decoded(self, data: bytes) -> Iterator[tuple[FrozenTensor, torch.Tensor]]:
        """Yield the tensors of this model for which a peer's result of `encoded` has fitting values, with these."""
        given: dict[str, torch.Tensor] = {}
        with contextlib.suppress(SafetensorError, KeyError, RuntimeError):  # the script then keeps its own
            given = safetensors.torch.load(data) if data else {}
        current = self._current(self._tensors.keys() & given.keys())
        for name, values in given.items():
            if (own := current.get(name)) is not None and (own.shape, own.dtype) == (values.shape, values.dtype):
                yield self._tensors[name], values

    def _current(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        found = {name: self._tensors[name].in_module() for name in names}
        return {name: tensor for name, tensor in found.items() if tensor is not None and _is_small_and_plain(tensor)}


def _is_small_and_plain(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_quantized
    return is_plain and not tensor.is_meta and tensor.nbytes <= MAX_VALUE_BYTES


def _samples(tensors: dict[str, torch.Tensor]) -> dict[str, bytes]:
    return host_bytes({name: spread(tensor, SAMPLES) for name, tensor in tensors.items()})
