"""Summarize a script's training data in a few numbers, which daemons compare to find two silent mistakes.

Nodes share out the samples by index, so all of them need the same data set. `read_sums` reads a few samples and sums
the values of each *field*, such as the input and the label. Nodes with different sums have different data.

Nodes that do not divide their data may all train on the same batches. `StepInputs` reads the batches of a few steps,
and equal digests of these reveal such nodes.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data.dataloader import DataLoader, _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

from adpsgd_node.core.assignment.data_sums import FIELDS, SAMPLES, DataSums
from adpsgd_node.trainer.hook import not_compiled
from adpsgd_node.trainer.randomness import seed_host, seeded
from adpsgd_node.trainer.search import own_instances

READ_LIMIT_S = 3.0
"""After this time, no further sample is read."""
TOLERANCE = 0.01
"""How much two sums may differ, as a fraction of the sum of absolute values. Versions of a library decode and resize
images slightly differently."""
ROUNDING = 1e-6
"""The tolerance for whole numbers such as tokens, whose sums differ only by rounding."""
MAX_VALUES = 1 << 16
"""Most values of an array that are summed. From a larger array, evenly spaced values are taken."""
MAX_DEPTH = 8
"""Deepest nesting of containers in a sample that is searched for fields."""
_SEED = 0
_EXACT = 1 << 24
"""Sums are sent as float32, which holds whole numbers below this limit without rounding."""
_GOLDEN = (math.sqrt(5) - 1) / 2
_UNKNOWN = (math.nan, math.nan)

_Sum = tuple[float, float]
"""A sum, and its tolerance."""

MAX_HASHED_VALUES = 4096
"""Most values of each input that `StepInputs` reads. Reading them waits for the GPU."""
MAX_HASHED_INPUTS = 64
"""Most tensors that it reads of one call."""


def read_sums(data: Any, loader: DataLoader[Any] | None = None) -> DataSums:
    """Return the sums of a data set that has a length; empty if the data set cannot be read by index.

    Each sample is read twice under the same seed, so augmentation by the global generators is equal on all nodes. A
    field that differs between two such reads has a random generator of its own, and is left out for all samples.

    loader: the script's loader of this data. If it has workers, the samples are read in a worker process, too: the data
        set may open a file at its first sample, and the script's workers must not inherit that open file.
    """
    reads: list[list[_Sum]] = []
    with seeded(_SEED, gpus=True):
        try:
            reads.extend(_read_twice(data, loader))
        except Exception:  # the script's own code, given indices that its sampler may never yield
            reads = reads[: len(reads) // 2 * 2]
    sums: list[float] = []
    for field in itertools.zip_longest(*reads, fillvalue=_UNKNOWN):
        first, second = field[::2], field[1::2]
        is_random = any(
            abs(one - other) > ROUNDING * abs(one) for (one, _), (other, _) in zip(first, second, strict=True)
        )
        known = () if is_random else first
        sums += itertools.chain(*known, *[_UNKNOWN] * (SAMPLES - len(known)))
    return tuple(sums)


def _read_twice(data: Any, loader: DataLoader[Any] | None) -> Iterator[list[_Sum]]:
    """Yield the sums of the fields of each sample two times, for as many samples as `READ_LIMIT_S` allows."""
    size = len(data)
    count = min(size, SAMPLES)
    # The indices are spaced unevenly: if labels repeat in a cycle, even spacing could hit the same label every time.
    indices = [(size * number + int(size * (number * _GOLDEN % 1))) // count for number in range(count)]
    workers: dict[str, Any] = {}
    if loader is not None and loader.num_workers:
        workers = {name: getattr(loader, name) for name in ("worker_init_fn", "multiprocessing_context")}
        workers["num_workers"] = 1
    twice = [index for index in indices for _ in range(2)]
    reader = DataLoader(data, None, sampler=[0, *twice], collate_fn=_sum_and_seed, **workers)
    # Not `iter(reader)`, which --auto would take for a pass of the script.
    samples = (_MultiProcessingDataLoaderIter if workers else _SingleProcessDataLoaderIter)(reader)
    next(samples)  # discard the extra first sample, read before the seed was set; also waits for the worker's start
    until = time.monotonic() + READ_LIMIT_S
    for sums in samples:
        yield sums
        yield next(samples)
        if time.monotonic() > until:
            return


def _sum_and_seed(sample: Any) -> list[_Sum]:
    """Return the sums of a sample's fields, and seed the generators of this process for the next sample."""
    seed_host(_SEED)
    return list(itertools.islice(_sums(sample, MAX_DEPTH), FIELDS))


def _sums(value: Any, depth: int) -> Iterator[_Sum]:
    """Yield a sum for each array, number and text in a sample."""
    if isinstance(value, str):
        # Of a path, only the file's name counts: the data may lie in another folder on each machine.
        # With spaces, only an absolute path can be told from a text that has a slash.
        is_path = (value.startswith("/") and "\n" not in value) or not any(map(str.isspace, value))
        yield from _sums((value.rpartition("/")[2] if is_path else value).encode(errors="replace"), depth)
    elif isinstance(value, bytes):
        yield zlib.crc32(value) % _EXACT, 0.0
    elif isinstance(value, torch.Tensor):
        values = (value if value.layout is torch.strided else value.to_dense()).detach().reshape(-1)
        values = values[:: len(values) // MAX_VALUES + 1].cpu()
        yield _array_sum((values.float() if values.is_floating_point() else values).numpy())
    elif _is_numeric(value):
        yield _array_sum(np.asarray(value).reshape(-1))
    elif depth and isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _sums(value[key], depth - 1)
    elif depth and isinstance(value, list | tuple):
        for part in value:
            yield from _sums(part, depth - 1)
    elif depth and hasattr(value, "__dict__"):  # such as a dataclass, or a graph of PyTorch Geometric
        yield from _sums(value.to_dict() if hasattr(value, "to_dict") else vars(value), depth - 1)


def _is_numeric(value: Any) -> bool:
    """Return whether a value is a number, a list of numbers, an array or an image of Pillow."""
    if isinstance(value, list):
        return all(isinstance(one, int | float) for one in value)
    return isinstance(value, int | float | np.generic) or hasattr(value, "__array_interface__")


def _array_sum(values: Any) -> _Sum:
    """Return a weighted sum of a flat array, and its tolerance.

    The weights differ by index, or else all one-hot labels would have the same sum.
    """
    if values.dtype.kind not in "biuf":
        return _UNKNOWN
    whole = values.dtype.kind != "f"
    if whole and len(values) == 1:
        return int(values[0]) % _EXACT, 0.0
    is_image = values.dtype == np.uint8
    values = np.nan_to_num(values[:: len(values) // MAX_VALUES + 1].astype(np.float64), posinf=0, neginf=0)
    weights = 0.5 + np.arange(len(values)) * _GOLDEN % 1
    tolerance = (ROUNDING if whole and not is_image else TOLERANCE) * np.abs(values).sum() + ROUNDING
    return float((values * weights).sum()), float(tolerance)


class StepInputs:
    """Reads the inputs of the model in some of the next steps."""

    def __init__(self, model: nn.Module, steps: range, done: Callable[[list[bytes]], None], *, thorough: bool) -> None:
        """Register forward hooks on the model and its parts. Of each step, the model's first forward pass is read.

        steps: the steps to read; the next one is 0.
        done: gets the inputs of each of these steps, if the model or a part of it was called with tensors in each.
        thorough: also read tensors in containers, and all parts if the script does not call the model itself.
        """
        self._steps, self._done, self._thorough = steps, done, thorough
        self._step = 0
        self._inputs: list[bytes] = []
        self._complete = False
        """Whether the inputs of the current step have been read."""
        self._models = [model, *_compiled_wrappers(model)]
        read = not_compiled(self._read)

        def hook(*given: Any) -> None:
            if not torch.compiler.is_compiling():  # its wrapper shows the inputs of a compiled model
                read(*given)

        parts = _called_parts(model) if thorough else model.children()
        self._handles = [part.register_forward_pre_hook(hook, with_kwargs=True) for part in (*self._models, *parts)]

    def after_step(self) -> None:
        """Count a step. After the last one, remove the hooks and report the inputs."""
        self._step, self._complete = self._step + 1, False
        if self._step == self._steps.stop:
            self.close()
            inputs, self._inputs = self._inputs, []
            if len(inputs) == len(self._steps):
                self._done(inputs)

    def close(self) -> None:
        """Remove the hooks; may be called again."""
        for handle in self._handles:
            handle.remove()

    def _read(self, module: nn.Module, given: tuple[Any, ...], named: dict[str, Any]) -> None:
        number = self._step - self._steps.start
        if self._complete or not 0 <= number <= len(self._inputs) or not torch.is_grad_enabled():
            return
        tensors = list(itertools.islice(_tensors((given, named), 4 if self._thorough else 2), MAX_HASHED_INPUTS))
        if self._thorough:  # what is computed from the weights differs between nodes, whatever their batches
            tensors = [one for one in tensors if one.grad_fn is None]
        if tensors:
            self._complete = not self._thorough or module in self._models
            flat = (tensor.detach().reshape(-1) for tensor in tensors)
            text = "".join(repr(values[:: len(values) // MAX_HASHED_VALUES + 1].tolist()) for values in flat)
            self._inputs[number:] = [b"".join([*self._inputs[number:], text.encode()])]


def first_digest(inputs: list[bytes]) -> int:
    """Return a digest of 64 bits of the inputs of several steps."""
    return int.from_bytes(hashlib.blake2b(b"".join(inputs), digest_size=8).digest())


def short_digest(inputs: bytes) -> int:
    """Return a digest of 32 bits of the inputs of one step."""
    return zlib.crc32(inputs)


def _tensors(value: Any, depth: int) -> Iterator[torch.Tensor]:
    """Yield the plain tensors in a value, down to so many levels of containers."""
    if type(value) is torch.Tensor:
        yield from (value,) if value.layout is torch.strided else ()
    elif depth and not isinstance(value, nn.Module | torch.Tensor):
        if not isinstance(value, Mapping | list | tuple):  # such as a dataclass, or a graph of PyTorch Geometric
            value = value.to_dict() if hasattr(type(value), "edge_index") else getattr(value, "__dict__", ())
        for part in itertools.islice(value.values() if isinstance(value, Mapping) else value, MAX_HASHED_INPUTS):
            yield from _tensors(part, depth - 1)


def _called_parts(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the children of a model, and in place of a container that cannot be called, the container's."""
    for child in model.children():
        yield from _called_parts(child) if isinstance(child, nn.ModuleList | nn.ModuleDict) else (child,)


def _compiled_wrappers(model: nn.Module) -> list[nn.Module]:
    """Return the results of `torch.compile(model)`. Their own hooks run outside the compiled code."""
    wrapper = getattr(sys.modules.get("torch._dynamo.eval_frame"), "OptimizedModule", None)
    return [one for one in own_instances(wrapper) if one._orig_mod is model] if wrapper else []
