"""Compute digests that tell one state of a training from any other, from a few thousand of its values.

There are two samples. One has values from all over the tensors, or over this rank's shards. The other has only their
first rows, which rank 0 has with any number of ranks.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from adpsgd_node.resume.saves import Save

MAX_TENSORS = 32
VALUES_PER_TENSOR = 256
_PRECISIONS = (torch.float32, torch.float16, torch.bfloat16)
"""Scripts also save in 16 bits, to halve the file."""
OF_FIRST_ROWS = len(_PRECISIONS)
"""The place of the unrounded digest of the first rows, in each list of a `Save`."""


class Fingerprint:
    """Reads the weights and the optimizers of one script."""

    def __init__(self, parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = optimizers
        self.parameters = parameters
        self.waited_s = 0.0
        """How long the latest read has waited for its copy from the device, and so for the work in its queue."""
        self.busy_s = 0.0
        """The processor time of that read, without the wait, in which CUDA spins."""
        self._sampled = parameters[:: -(len(parameters) // MAX_TENSORS + 1)]
        self.at_join = self.read()
        """What the script has created or loaded, before the node could replace it."""

    def versions(self) -> list[int]:
        """Return torch's counts of the writes to the sampled weights, without reading the device."""
        return [0 if tensor.is_inference() else tensor._version for tensor in self._sampled]

    def read(self) -> Save:
        """Return the present digests of both samples, the unrounded one first in each. This waits for the device."""
        began_s = time.thread_time()
        samples = [
            [take(tensor) for tensor in tensors]
            for tensors in (_dense(self._sampled), _dense(self._moments()))
            for take in (_spread, _first_row)
        ]
        parts = _joined([part for sample in samples for part in sample])
        self.busy_s = time.thread_time() - began_s

        began_s = time.monotonic()
        on_host = [part.to("cpu", torch.float32) for part in parts]
        self.waited_s = time.monotonic() - began_s

        began_s = time.thread_time()
        sizes = [sum(part.numel() for part in sample) for sample in samples]
        weights, first_weights, moments, first_moments = map(_digests, torch.cat(on_host).split_with_sizes(sizes))
        self.busy_s += time.thread_time() - began_s
        return Save(weights=weights + first_weights, optimizer=moments + first_moments)

    def _moments(self) -> list[Tensor]:
        """Return some tensors of the optimizers' state."""
        states = (
            optimizer.state.get(parameter)
            for optimizer in self.optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
        )
        # A count of steps would be the same in another experiment.
        by_parameter = [
            [state[key] for key in sorted(state, key=str) if isinstance(state[key], Tensor) and state[key].numel() > 1]
            for state in states
            if isinstance(state, dict)
        ]
        moments = [moment for of_parameter in by_parameter for moment in of_parameter]
        stride = len(moments) // MAX_TENSORS + 1
        # An 8-bit Adam has six tensors for each parameter. A stride of three may meet only its constant tables.
        kinds = max(map(len, by_parameter), default=0)
        while kinds > 2 and math.gcd(stride, kinds) > 1:
            stride += 1
        return moments[::-stride]


def _joined(parts: list[Tensor]) -> list[Tensor]:
    """Return these values as one tensor, which takes only one copy, unless they lie on several devices."""
    if not parts:
        return [torch.zeros(0, device="cpu")]
    return [torch.cat(parts)] if len({part.device for part in parts}) == 1 else parts


def _digests(values: Tensor) -> list[str]:
    """Return a digest for each of `_PRECISIONS`; empty ones if there are no values, or these are not finite."""
    if not len(values) or not values.isfinite().all():
        return [""] * len(_PRECISIONS)
    rounded = (values.to(precision).float().numpy().tobytes() for precision in _PRECISIONS)
    return [hashlib.blake2b(data, digest_size=8).hexdigest() for data in rounded]


def _dense(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return these tensors, or this rank's shards of them, except for sparse and quantized ones."""
    shards = (getattr(tensor, "_local_tensor", tensor).detach() for tensor in tensors)
    plain = (shard for shard in shards if type(shard) is Tensor and shard.layout is torch.strided)
    # torch cannot join floats of 8 bits with others.
    return [shard if shard.element_size() > 1 else shard.float() for shard in plain if shard.is_floating_point()]


def _spread(tensor: Tensor) -> Tensor:
    stride = tensor.numel() // VALUES_PER_TENSOR | 1  # odd, so that the values are not all from one column
    return tensor.reshape(-1)[::stride]


def _first_row(tensor: Tensor) -> Tensor:
    rows = tensor[:1] if tensor.ndim else tensor
    return rows.reshape(-1)[:VALUES_PER_TENSOR]
