"""Compute digests of a model's frozen and constant tensors, and detect when the script changes these tensors.

Frozen parameters and integer buffers are not exchanged, but must be the same on all nodes, so nodes compare their
digests at the start and at the end. `join` must not wait for gigabytes to be read, so the first digest of a large
tensor covers only a sample of its elements. A thread reads the tensor in full once, during training. At the end, only
the tensors that have changed since then are read again.

A tensor that the script changes while it trains is each node's own. For buffers, such as counters, this is normal. For
frozen parameters, such as those of a teacher that follows the model, there is a warning.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from adpsgd_node.core.tensor import CHANGED_BUFFER, CHANGED_PARAMETER, DIGEST_SAMPLES, LARGE_BYTES, new_digest
from adpsgd_node.errors import TrainerError
from adpsgd_node.text import join_names
from adpsgd_node.trainer.device.reader import HostReader, TensorReader, host_parts
from adpsgd_node.trainer.model.host_bytes import host_bytes, spread
from adpsgd_node.trainer.model.state_tensors import StateTensors
from adpsgd_node.trainer.reporting.unchanged_script import reworded
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import dtype_name
from adpsgd_node.trainer.tensors.pruning import other_name

SAMPLES = 1024
"""Elements in a fingerprint. They reveal changes that autograd's version counter misses, as through `.data`."""


@dataclass(frozen=True, slots=True)
class FrozenTensor:
    """A tensor of `state_dict` that is not exchanged, and where the model keeps it."""

    name: str
    model: nn.Module
    is_parameter: bool
    whole: torch.Tensor | None = None
    """For a sharded tensor, a copy with the rows of all ranks; else None. The tensor is frozen, so the copy stays
    valid."""
    added: bool = False
    """Whether the tensor is neither a parameter nor a buffer itself, but a part of a quantized weight, or added by a
    hook. Only `state_dict` has it, maybe as a new copy in each call."""

    def in_module(self) -> torch.Tensor | None:
        """Return the parameter or buffer that the model has under this name now; None if there is none."""
        if self.whole is not None:
            return self.whole
        path, _, slot = self.name.rpartition(".")
        with contextlib.suppress(AttributeError):  # a module was removed
            owner = self.model.get_submodule(path)
            found = owner._parameters.get(slot) if self.is_parameter else owner._buffers.get(slot)
            if found is None and self.is_parameter:
                found = owner._parameters.get(other_name(slot))
            if found is not None:
                return found.detach()
        return None

    def put(self, value: torch.Tensor) -> None:
        """Replace this buffer in the model by a copy of `value`, which may have another shape."""
        path, _, slot = self.name.rpartition(".")
        with contextlib.suppress(AttributeError):  # a module was removed
            owner = self.model.get_submodule(path)
            if (before := owner._buffers.get(slot)) is not None:
                owner._buffers[slot] = value.to(before.device, before.dtype, copy=True)

    @property
    def counts_batches(self) -> bool:
        """Whether this is BatchNorm's `num_batches_tracked`, which is set from the run's steps and not compared."""
        path, _, slot = self.name.rpartition(".")
        if slot != "num_batches_tracked":
            return False
        with contextlib.suppress(AttributeError):  # a module was removed
            return isinstance(self.model.get_submodule(path), nn.modules.batchnorm._NormBase)
        return False


def current_tensors(tensors: Sequence[FrozenTensor]) -> dict[str, torch.Tensor]:
    """Return the tensors that one model has under these names now, without those that the script has removed.

    Calls `state_dict` at most once, so it must be called in the training thread.
    """
    found = {each.name: each.in_module() for each in tensors}
    if any(tensor is None for tensor in found.values()):
        state = StateTensors(tensors[0].model).tensors
        found |= {each.name: state[each.name] for each in tensors if each.whole is None and each.name in state}
    return {name: tensor for name, tensor in found.items() if tensor is not None}


def fingerprints(tensors: Iterable[FrozenTensor], current: Mapping[str, torch.Tensor]) -> dict[str, object]:
    """Return, by name, values that change when a tensor does: its address, autograd version and some of its elements.

    current: a result of `current_tensors`. Tensors that it lacks are left out.
    """
    present = [each for each in tensors if each.name in current]
    samples = _sample({each.name: current[each.name] for each in present})
    found: dict[str, object] = {}
    for each in present:
        address, version = _version(current[each.name])
        found[each.name] = (0 if each.added else address, version, samples[each.name]) if samples[each.name] else None
    return found


class TensorDigests:
    """Computes the digests of one model's frozen and constant tensors, by name.

    Order of calls: `at_start` before training, `start` as it begins, `check` after a few steps, and `at_end`.
    """

    def __init__(self, tensors: Sequence[FrozenTensor], reader: TensorReader | None = None) -> None:
        self._tensors = tuple(tensors)
        self._reader = reader or HostReader()
        self._full_digests: dict[str, tuple[object, bytes]] = {}
        """For each large tensor that was read in full: its fingerprint from before the read, and its digest."""
        self._begun: dict[str, object] = {}
        """State of each tensor when training began: the fingerprint of a buffer, the digest of a small parameter."""
        self._versions: dict[str, tuple[int, int]] = {}
        """Address and autograd version of each parameter when training began."""
        self._samples: dict[str, bytes] = {}
        """Some elements of each large parameter when training began."""
        self._versions_after_read: dict[str, tuple[int, int]] = {}
        """Address and autograd version of each large tensor right after it was read in full."""
        self._warned = False
        self._reading: threading.Thread | None = None
        self._closed = False

    def at_start(self) -> dict[str, bytes]:
        """Return the digests with which the script begins; those of large tensors cover only a sample."""
        current = self._current()
        first = host_bytes({name: spread(one, DIGEST_SAMPLES) if _large(one) else one for name, one in current.items()})
        return {name: _digest(tensor, [first[name]]) for name, tensor in current.items()}

    def start(self) -> None:
        """Record the state of all tensors as training begins, and start a thread that reads large ones in full."""
        current = self._current()
        marks = fingerprints(self._tensors, current)  # first, to notice a change during the read
        parameters = {each.name: current[each.name] for each in self._tensors if each.is_parameter}
        large = {name: tensor for name, tensor in current.items() if _large(tensor)}
        self._versions = {name: _version(tensor) for name, tensor in parameters.items()}
        self._samples = _sample({name: tensor for name, tensor in parameters.items() if name in large})
        self._begun = {name: mark for name, mark in marks.items() if name not in parameters}
        self._begun |= _small_digests(parameters)
        if large:
            self._reading = threading.Thread(
                target=self._read,
                args=(large, [marks[name] for name in large]),
                name="adpsgd-node compare",
                daemon=False,
            )
            self._reading.start()

    def at_end(self) -> dict[str, bytes]:
        """Return the final digests, with `CHANGED_BUFFER` or `CHANGED_PARAMETER` for tensors changed since `start`.

        Waits until the thread has read all large tensors.
        """
        if (reading := self._reading) is not None:
            self._reader.wait_until(lambda: not reading.is_alive())
        current = self._current()
        marks, small = fingerprints(self._tensors, current), _small_digests(current)
        rewritten = self._changed({name: current[name] for name in self._samples})
        found, changed = {}, []
        for each in self._tensors:
            name, tensor = each.name, current[each.name]
            if not each.is_parameter and self._begun.get(name, marks[name]) != marks[name]:
                found[name] = CHANGED_BUFFER
                continue
            mark, digest = self._full_digests.get(name, (None, b""))
            if name in small or not digest or mark != marks[name]:
                digest = small.get(name) or _digest(tensor, host_parts(tensor))
            found[name] = digest
            if each.is_parameter and self._digest_at_start(name, rewritten=name in rewritten) not in (None, digest):
                found[name] = CHANGED_PARAMETER
                changed.append(name)
        self._warn(changed)
        return found

    def _current(self) -> dict[str, torch.Tensor]:
        """Return the model's tensors by name. Raises `TrainerError` if the script has removed one."""
        current = current_tensors(self._tensors)
        if removed := [each.name for each in self._tensors if each.name not in current]:
            raise TrainerError(
                f"{removed[0]} was removed from the model after join(): change the model before join() instead"
            )
        return current

    def _digest_at_start(self, name: str, *, rewritten: bool) -> object:
        """Return the digest that a parameter had when training began.

        Returns None if that is unknown, as when `start` was not called. Returns empty bytes, which differ from every
        digest, if the parameter changed before it was read in full.

        rewritten: whether `_changed` finds other values in the parameter.
        """
        known = self._full_digests.get(name)
        if known is None or name not in self._versions:
            return self._begun.get(name)
        untouched = self._versions_after_read[name] == self._versions[name]
        return known[1] if untouched or not rewritten else b""

    def _changed(self, tensors: Mapping[str, torch.Tensor]) -> set[str]:
        """Return the parameters among these with other values than when training began; large ones are only sampled.

        A write alone does not tell: `DistributedDataParallel` overwrites all parameters with the equal ones of rank 0.
        """
        samples = _sample({name: tensor for name, tensor in tensors.items() if name in self._samples})
        small = {name: tensor for name, tensor in tensors.items() if name in self._versions and name not in samples}
        digests = _small_digests(small)
        changed = {name for name, sample in samples.items() if sample != self._samples[name]}
        return changed | {name for name in small if digests.get(name) != self._begun[name]}

    def check(self) -> None:
        """Warn if the script has changed frozen parameters since training began. Call it after a few steps."""
        if not self._versions:
            return
        current = self._current()
        written = {
            name: current[name] for name, version in self._versions.items() if version != _version(current[name])
        }
        changed = self._changed(written)
        self._warn([name for name in written if name in changed])

    def _warn(self, changed: Sequence[str]) -> None:
        """Warn, once, that the script changes these frozen parameters; do nothing if there are none."""
        if changed and not self._warned:
            self._warned = True
            warn(
                reworded(
                    "this script changes frozen parameters while it trains, but nodes do not average frozen "
                    f"parameters: {join_names(changed)}. If nodes are to average these parameters, name them in "
                    "join(..., averaged=[...]). If each node is to keep its own values, name them in "
                    "join(..., local=[...])"
                )
            )

    def close(self) -> None:
        """Stop reading tensors."""
        self._closed = True

    def _read(self, large: Mapping[str, torch.Tensor], marks: Sequence[object]) -> None:
        """Compute the digests of large tensors. Runs in a thread of its own.

        The versions that are recorded after each read show `_digest_at_start` whether a parameter changed before or
        during that read.

        marks: the tensors' fingerprints from before this thread started. `at_end` reads a tensor again if its
            fingerprint has changed since.
        """
        names, tensors = list(large), list(large.values())
        digests = [new_digest(dtype_name(tensor.dtype), tensor.shape) for tensor in tensors]
        left = [tensor.nbytes for tensor in tensors]
        with contextlib.suppress(RuntimeError, MemoryError):  # read again by `at_end`, which raises
            for ordinal, part in self._reader.read(tensors):
                if self._closed:
                    return
                digests[ordinal].update(part)
                left[ordinal] -= len(part)
                if not left[ordinal]:
                    self._versions_after_read[names[ordinal]] = _version(tensors[ordinal])
                    self._full_digests[names[ordinal]] = marks[ordinal], digests[ordinal].digest()


def _version(tensor: torch.Tensor) -> tuple[int, int]:
    """Return a tensor's address and autograd version, which change when the script replaces or writes to it."""
    return tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version


def _sample(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return the bytes of about `SAMPLES` elements of each tensor."""
    return host_bytes({name: spread(tensor, SAMPLES) for name, tensor in tensors.items()})


def _small_digests(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return the digests of those tensors that are not large."""
    values = host_bytes({name: tensor for name, tensor in tensors.items() if not _large(tensor)})
    return {name: _digest(tensors[name], [value]) for name, value in values.items()}


def _large(tensor: torch.Tensor) -> bool:
    return tensor.nbytes > LARGE_BYTES


def _digest(tensor: torch.Tensor, parts: Iterable[bytes | memoryview]) -> bytes:
    digest = new_digest(dtype_name(tensor.dtype), tensor.shape)
    for part in parts:
        digest.update(part)
    return digest.digest()
