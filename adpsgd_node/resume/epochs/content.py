"""Compare, store and set the values inside sequences, sets, arrays, tensors and random generators.

Any of them may be a data set, so only a sample is read of a large one.
"""

from __future__ import annotations

import contextlib
import operator
import random
import zlib
from collections import deque
from typing import Any, NamedTuple

import numpy as np
import torch

MAX_ITEMS = 4096
"""Most items of a container that are compared."""
MAX_BYTES = 64 << 10
"""Largest array or tensor of which all values are compared."""
SAMPLE = 16
"""The values that are compared of a larger array or tensor."""

SEQUENCES = (list, deque)
ARRAYS = (torch.Tensor, np.ndarray)
GENERATORS = (random.Random, np.random.RandomState, np.random.BitGenerator, torch.Generator)


class Items(NamedTuple):
    """What a sequence has held. A long sequence is represented by every `stride`-th item."""

    length: int
    stride: int
    items: list[Any]

    @classmethod
    def of(cls, sequence: Any) -> Items:
        stride = len(sequence) // MAX_ITEMS + 1
        return cls(len(sequence), stride, _every(sequence, stride))

    def kept_in(self, sequence: Any) -> int:
        """Return the earlier length if the sequence still begins with all these items, and else 0."""
        is_kept = len(sequence) >= self.length and all(map(operator.is_, self.items, _every(sequence, self.stride)))
        return self.length * is_kept


def _every(sequence: Any, stride: int) -> list[Any]:
    return list.__getitem__(sequence if isinstance(sequence, list) else list(sequence), slice(None, None, stride))


def is_small(array: torch.Tensor | np.ndarray[Any, Any]) -> bool:
    """Return whether `digest` covers all values of an array or a tensor."""
    if isinstance(array, np.ndarray):
        return array.nbytes <= MAX_BYTES and not array.dtype.hasobject
    return _is_dense(array) and array.nbytes <= MAX_BYTES


def _is_dense(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    return is_plain and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)


def digest(thing: Any) -> Any:
    """Return a value that changes with the content of a set, an array, a tensor or a generator."""
    if isinstance(thing, set):
        return frozenset(thing) if len(thing) <= MAX_ITEMS else len(thing)
    if isinstance(thing, np.ndarray):
        values = thing if is_small(thing) else thing.flat[:: thing.size // SAMPLE + 1]
        return thing.shape, zlib.crc32(values.tobytes())
    if isinstance(thing, torch.Tensor):
        return _tensor_digest(thing)
    return _flat(state_of(thing))


def _tensor_digest(tensor: torch.Tensor) -> tuple[int, int]:
    # torch counts the writes to a tensor, except those through `data` or numpy, which the sample is to show.
    writes = 0 if is_small(tensor) or tensor.is_inference() else tensor._version
    if not _is_dense(tensor) or not tensor.untyped_storage().nbytes():  # FSDP frees the storage of its parameters
        return writes, 0
    values = tensor.detach()
    if not is_small(tensor):
        span = 1 + sum((size - 1) * stride for size, stride in zip(values.shape, values.stride(), strict=True))
        values = values.as_strided((SAMPLE,), ((span - 1) // (SAMPLE - 1),))
    copy = torch.empty(values.numel(), dtype=values.dtype, device="cpu").copy_(values.reshape(-1))
    return writes, zlib.crc32(copy.view(torch.uint8).numpy().data)


def _flat(state: Any) -> Any:
    if isinstance(state, dict):
        return tuple(map(_flat, state.values()))
    return digest(state) if isinstance(state, ARRAYS) else state


def state_of(thing: Any) -> Any:
    """Return the content of a set, an array, a tensor or a generator as a new object for `fill`."""
    match thing:
        case set():
            return list(thing)
        case np.ndarray():
            return thing.view(np.ndarray)
        case torch.Tensor():
            return thing.detach()
        case np.random.BitGenerator():
            return thing.state
        case np.random.RandomState():
            return thing.get_state(legacy=False)
        case random.Random():
            with contextlib.suppress(NotImplementedError):  # `SystemRandom` has no state
                return thing.getstate()
            return None
    return thing.get_state()


def fill(thing: Any, state: Any) -> None:
    """Set the content in place. The state of a sequence is the number of items that stay, and the further items."""
    match thing:
        case list() | deque():
            while len(thing) > state[0]:
                thing.pop()
            thing.extend(state[1])
        case set():
            thing.clear()
            thing.update(state)
        case np.ndarray():
            thing[...] = state
        case torch.Tensor():
            with torch.inference_mode():  # in which the script may have made the tensor
                thing.copy_(state)
        case np.random.BitGenerator():
            thing.state = state
        case random.Random():
            thing.setstate(state)
        case _:
            thing.set_state(state)
