"""Compute digests that tell one state of a training from any other, from a few thousand of its values."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch
from torch.optim import Optimizer

from adpsgd_node.resume.saves import Save

MAX_TENSORS = 32
VALUES_PER_TENSOR = 256
_PRECISIONS = (torch.float32, torch.float16, torch.bfloat16)
"""Scripts also save in 16 bits, to halve the file."""


class Fingerprint:
    """Reads the weights and the optimizers of one script."""

    def __init__(self, parameters: Sequence[torch.Tensor], optimizers: Sequence[Optimizer]) -> None:
        self._parameters, self.optimizers = parameters, optimizers
        self.at_join = self.read()
        """What the script has created or loaded, before the node could replace it."""

    def read(self) -> Save:
        """Return the present digests, the unrounded ones first. This waits for the device."""
        states = (
            optimizer.state.get(parameter)
            for optimizer in self.optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
        )
        values = (state[key] for state in states if isinstance(state, dict) for key in sorted(state, key=str))
        # A count of steps would be the same in another experiment.
        moments = [value for value in values if isinstance(value, torch.Tensor) and value.numel() > 1]
        return Save(weights=_digests(self._parameters), optimizer=_digests(moments))


def _digests(tensors: Sequence[torch.Tensor]) -> list[str]:
    """Return a digest for each of `_PRECISIONS`; only an empty one if there are no values, or these are not finite."""
    stride = len(tensors) // MAX_TENSORS + 1
    parts = [part for tensor in tensors[::-stride] if (part := _sample(tensor)) is not None]
    if not parts or not (values := torch.cat(parts)).isfinite().all():
        return [""]
    rounded = (values.to(precision).float().numpy().tobytes() for precision in _PRECISIONS)
    return [hashlib.blake2b(data, digest_size=8).hexdigest() for data in rounded]


def _sample(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return values from all over a tensor, or this rank's shard of it; None for a sparse or quantized tensor."""
    local = getattr(tensor, "_local_tensor", tensor).detach()
    if type(local) is not torch.Tensor or local.layout is not torch.strided or not local.is_floating_point():
        return None
    stride = local.numel() // VALUES_PER_TENSOR | 1  # odd, so that the values are not all from one column
    return local.reshape(-1)[::stride].to("cpu", torch.float32)
