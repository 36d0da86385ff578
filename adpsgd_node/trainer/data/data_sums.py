"""Summarize a script's training data in a few numbers, which daemons compare to find two silent mistakes.

Nodes share out the samples by index, so all of them need the same data set. `read_sums` reads a few samples and sums
the values of each *field*, such as the input and the label. Nodes with different sums have different data.

Nodes that do not divide their data may all train on the same batches. `StepInputs` reads the batches of a few steps,
and equal digests of these reveal such nodes.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import math
import os
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset
from torch.utils.data.dataloader import DataLoader, _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

from adpsgd_node.core.assignment.data_sums import FIELDS, NO_SUMS, SAMPLES, DataSums
from adpsgd_node.system.fork import call_in_fork
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.random_numbers.randomness import seed_host, seeded
from adpsgd_node.trainer.search import own_instances

READ_LIMIT_S = 3.0
"""After this time, no further sample is read, once `LEAST_SAMPLES` are."""
LEAST_SAMPLES = 4
"""With fewer samples, a field with its own random generator could well be equal in both reads by chance."""
FORK_LIMIT_S = 30.0
"""After this time, the data counts as unreadable. A data set may wait for a thread, which a fork does not have."""
TOLERANCE = 0.01
"""How much two sums may differ, as a fraction of the sum of absolute values. Versions of a library decode and resize
images slightly differently."""
ROUNDING = 1e-6
"""The tolerance for whole numbers such as tokens, whose sums differ only by rounding."""
MAX_VALUES = 1 << 16
"""Most values of an array that are summed. From a larger array, evenly spaced values are taken."""
MAX_DEPTH = 8
"""Deepest nesting of containers in a sample that is searched for fields."""
MAX_PARTS = 1000
"""Most values at each level of that nesting that are searched."""
_AUGMENTING = ("torch", "numpy", "torchvision", "torchaudio", "albumentations", "kornia", "monai", "timm", "PIL", "cv2")
"""Libraries of which another version may augment a sample differently under the same seed."""
_EXACT = 1 << 24
"""Sums are sent as float32, which holds whole numbers below this limit without rounding."""
_GOLDEN = (math.sqrt(5) - 1) / 2

MAX_HASHED_VALUES = 4096
"""Most values of each input that `StepInputs` reads. Reading them waits for the GPU."""
MAX_HASHED_INPUTS = 64
"""Most tensors that it reads of one call."""


class _Sum(NamedTuple):
    """The sum of one field of a sample."""

    total: float
    tolerance: float
    dtype: str = ""


_UNKNOWN = _Sum(math.nan, math.nan)


def read_sums(data: Any, loader: DataLoader[Any] | None = None) -> DataSums:
    """Return the sums of a data set that has a length; they have no values if the data set cannot be read by index.

    Each sample is read twice under the same seed, so augmentation by the global generators is equal on all nodes. A
    field that differs between two such reads has a random generator of its own, and is left out for all samples. A
    third read, under another seed, shows which fields the global generators augment.

    The data set's own code runs in another process, so its generators, counters and open files stay as they are.

    loader: the script's loader of this data. If it has workers, that process is started as they are.
    """
    try:
        with seeded(0, gpus=True):
            if _is_plain(data) or (loader is not None and loader.num_workers):
                return _read(data, None if _is_plain(data) else loader)
            return call_in_fork(lambda: _read_in_fork(data), FORK_LIMIT_S)
    except Exception:  # the script's own code, given indices that its sampler may never yield
        return NO_SUMS


def _is_plain(data: Any) -> bool:
    """Return whether reading a sample runs no code of the script. Such data may be on a GPU, which no fork can read."""
    if type(data) is Subset:
        return _is_plain(data.dataset)
    if type(data) is ConcatDataset:
        return all(map(_is_plain, data.datasets))
    return type(data) in (TensorDataset, torch.Tensor, np.ndarray, list, tuple, range)


def _read_in_fork(data: Any) -> DataSums:
    torch.set_num_threads(1)  # a fork lacks the threads of torch's pool, and would wait for them
    return _read(data, None)


def _read(data: Any, loader: DataLoader[Any] | None) -> DataSums:
    """Return the sums; read in a worker like those of `loader`, if that is given."""
    samples: list[list[list[_Sum]]] = []
    with contextlib.suppress(Exception):  # a later sample is damaged, or is none that the sampler yields
        samples.extend(_read_samples(data, loader))
    if not samples or len(samples) < min(len(data), LEAST_SAMPLES):
        return NO_SUMS
    reads = list(itertools.chain(*samples))
    values: list[float] = []
    augmented = 0
    for number, field in enumerate(itertools.zip_longest(*reads, fillvalue=_UNKNOWN)):
        first, second, reseeded = field[::3], field[1::3], field[2::3]
        known = first if _are_equal(first, second) else ()
        augmented |= bool(known and not _are_equal(first, reseeded)) << number
        for one in (*known, *[_UNKNOWN] * (SAMPLES - len(known))):
            values += one.total, one.tolerance
    platform = _platform_digest([one.dtype for one in reads[0]])
    return DataSums(values=tuple(values), size=len(data), augmented=augmented, platform=platform)


def _are_equal(first: Sequence[_Sum], second: Sequence[_Sum]) -> bool:
    """Return whether two reads of the same samples have the same sums. A sum that is NaN is left out."""
    pairs = zip(first, second, strict=True)
    return not any(abs(one.total - other.total) > ROUNDING * abs(one.total) for one, other in pairs)


def _platform_digest(dtypes: list[str]) -> int:
    """Return `DataSums.platform` for samples whose fields have these dtypes."""
    versions = [getattr(sys.modules.get(name), "__version__", "") for name in _AUGMENTING]
    releases = [str(version).partition("+")[0] for version in versions]  # without the build, such as +cpu
    parts = dtypes, releases, sys.version_info[:2], os.uname().machine, torch.get_default_dtype()
    return zlib.crc32(repr(parts).encode())


def _read_samples(data: Any, loader: DataLoader[Any] | None) -> Iterator[list[list[_Sum]]]:
    """Yield the three reads of each sample, for as many samples as `READ_LIMIT_S` allows."""
    size = len(data)
    count = min(size, SAMPLES)
    # The indices are spaced unevenly: if labels repeat in a cycle, even spacing could hit the same label every time.
    indices = [(size * number + int(size * (number * _GOLDEN % 1))) // count for number in range(count)]
    workers: dict[str, Any] = {}
    if loader is not None:
        workers = {name: getattr(loader, name) for name in ("worker_init_fn", "multiprocessing_context")}
        workers["num_workers"] = 1
    thrice = [index for index in indices for _ in range(3)]
    seeds = [seed for number in range(count) for seed in (number, number, SAMPLES + number)]
    summing = functools.partial(_sum_and_seed, iter(seeds))
    reader = DataLoader(data, None, sampler=[0, *thrice], collate_fn=summing, **workers)
    # Not `iter(reader)`, which --auto would take for a pass of the script.
    reads = (_MultiProcessingDataLoaderIter if workers else _SingleProcessDataLoaderIter)(reader)
    next(reads)  # discard the extra first sample, read before the seed was set; also waits for the worker's start
    until = time.monotonic() + READ_LIMIT_S
    for number in range(count):
        if number >= LEAST_SAMPLES and time.monotonic() > until:
            return
        yield [next(reads) for _ in range(3)]


def _sum_and_seed(seeds: Iterator[int], sample: Any) -> list[_Sum]:
    """Return the sums of a sample's fields, and seed the generators of this process for the next sample."""
    seed_host(next(seeds, 0))
    return list(itertools.islice(_sums(sample), FIELDS))


def _sums(sample: Any) -> Iterator[_Sum]:
    """Yield a sum for each array, number and text in a sample.

    The outermost come first, so that a long list of crops or words does not take the place of the label beside it.
    """
    level = [sample]
    for _ in range(MAX_DEPTH + 1):
        inner: list[Any] = []
        for value in level:
            if (found := _sum(value)) is not None:
                yield found
            else:
                inner += _parts(value)
        level = inner[:MAX_PARTS]


def _sum(value: Any) -> _Sum | None:
    """Return the sum of an array, number or text; None for any other value."""
    if isinstance(value, str):
        # Of a path, only the file's name counts: the data may lie in another folder on each machine.
        # With spaces, only an absolute path can be told from a text that has a slash.
        is_path = (value.startswith("/") and "\n" not in value) or not any(map(str.isspace, value))
        value = (value.rpartition("/")[2] if is_path else value).encode(errors="replace")
    if isinstance(value, bytes):
        return _Sum(zlib.crc32(value) % _EXACT, 0.0)
    if isinstance(value, torch.Tensor):
        values = (value if value.layout is torch.strided else value.to_dense()).detach().reshape(-1)
        values = values[:: len(values) // MAX_VALUES + 1].cpu()
        return _array_sum((values.float() if values.is_floating_point() else values).numpy(), str(value.dtype))
    if _is_numeric(value):
        array = np.asarray(value).reshape(-1)
        return _array_sum(array, str(array.dtype))
    return None


def _parts(value: Any) -> Sequence[Any]:
    """Return what a container holds, in an order that is the same on all nodes."""
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return value
    if hasattr(value, "__dict__"):  # such as a dataclass, or a graph of PyTorch Geometric
        return [value.to_dict() if hasattr(value, "to_dict") else vars(value)]
    return ()


def _is_numeric(value: Any) -> bool:
    """Return whether a value is a number, a list of numbers, an array or an image of Pillow."""
    if isinstance(value, list):
        return all(isinstance(one, int | float) for one in value)
    return isinstance(value, int | float | np.generic) or hasattr(value, "__array_interface__")


def _array_sum(values: Any, dtype: str) -> _Sum:
    """Return a weighted sum of a flat array, and its tolerance.

    The weights differ by index, or else all one-hot labels would have the same sum. The first weight is 1, so a
    single number has the same sum as an integer and as a float.
    """
    if values.dtype.kind not in "biuf":
        return _UNKNOWN
    whole = values.dtype.kind != "f"
    if whole and len(values) == 1:
        # Rounded as on the wire. A larger number, such as an id, then differs only if its first 7 digits do.
        return _Sum(float(np.float32(values[0])), 0.0, dtype)
    is_image = values.dtype == np.uint8
    values = np.nan_to_num(values[:: len(values) // MAX_VALUES + 1].astype(np.float64), posinf=0, neginf=0)
    weights = 0.5 + (0.5 + np.arange(len(values)) * _GOLDEN) % 1
    tolerance = (ROUNDING if whole and not is_image else TOLERANCE) * np.abs(values).sum() + ROUNDING
    return _Sum(float((values * weights).sum()), float(tolerance), dtype)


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

        def hook(*args: Any) -> None:
            if not torch.compiler.is_compiling():  # its wrapper shows the inputs of a compiled model
                read(*args)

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

    def read_so_far(self) -> list[bytes]:
        """Return the inputs of the steps that have been read, until `done` gets them."""
        return list(self._inputs)

    def close(self) -> None:
        """Remove the hooks; may be called again."""
        for handle in self._handles:
            handle.remove()

    def _read(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        number = self._step - self._steps.start
        if self._complete or not 0 <= number <= len(self._inputs) or not torch.is_grad_enabled():
            return
        tensors = list(itertools.islice(_tensors((args, kwargs), 4 if self._thorough else 2), MAX_HASHED_INPUTS))
        if self._thorough:  # what is computed from the weights differs between nodes, whatever their batches
            tensors = [one for one in tensors if one.grad_fn is None]
        if tensors:
            self._complete = not self._thorough or module in self._models
            flat = (tensor.detach().reshape(-1) for tensor in tensors)
            text = "".join(repr(values[:: len(values) // MAX_HASHED_VALUES + 1].tolist()) for values in flat)
            self._inputs[number:] = [b"".join([*self._inputs[number:], text.encode()])]


def sampled_inputs(arguments: Any) -> Iterator[torch.Tensor]:
    """Yield evenly spaced values of each tensor among a call's arguments, except those computed from the weights."""
    for tensor in itertools.islice(_tensors(arguments, 4), MAX_HASHED_INPUTS):
        if not tensor.requires_grad:
            yield tensor.reshape(-1)[:: tensor.numel() // MAX_HASHED_VALUES + 1]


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
