"""Track what forward passes do to the model's buffers, such as BatchNorm's statistics.

`KeptBuffers` undoes the changes of a no-op step: a step that must change nothing, by which a script skips an epoch that
the run has trained already. `OwnBuffers` names the buffers in which the nodes' final models differ, because each node
keeps its own values.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn.utils import parametrizations
from torch.nn.utils.spectral_norm import SpectralNorm

from adpsgd_node.text import join_names
from adpsgd_node.trainer.reporting.unchanged_script import reworded
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor
from adpsgd_node.trainer.tensors.pruning import is_mask, masks_of
from adpsgd_node.trainer.tensors.sharded import local_part

MAX_ELEMENTS = 1 << 24
"""Most elements of a buffer that is copied. Larger ones are tables or quantized weights, which no forward pass
changes."""


class KeptBuffers:
    """A copy of a model's buffers in host memory, to restore them after a no-op step."""

    def __init__(self, model: nn.Module) -> None:
        self.are_kept = False
        """Whether there is a copy of any buffer."""
        self._model = model
        self._values: dict[str, torch.Tensor] = {}

    def keep(self) -> None:
        """Copy the buffers that may hold statistics: floating-point buffers, and counters with a single element."""
        masks = masks_of(self._model)  # a script also prunes in the epochs that it skips
        self._values = {
            name: buffer.detach().to("cpu", copy=True)
            for name, buffer in self._model.named_buffers()
            if type(buffer) is torch.Tensor
            and buffer.layout is torch.strided
            and not buffer.is_meta
            and name not in masks
            and buffer.numel() <= (MAX_ELEMENTS if buffer.is_floating_point() else 1)
        }
        self.are_kept = bool(self._values)

    def restore(self) -> None:
        """Write the copied values back to the buffers that have changed. Does nothing if there is no copy."""
        for name, buffer in self._model.named_buffers() if self._values else ():
            kept = self._values.get(name)
            # An expanded view or a tensor made in inference mode cannot be written to, and so has not changed either.
            if kept is not None and kept.shape == buffer.shape and not torch.equal(kept, buffer.cpu()):
                buffer.data.copy_(kept)

    def forget(self) -> None:
        """Drop the copy."""
        self._values, self.are_kept = {}, False


class OwnBuffers:
    """The buffers in `state_dict` that each node keeps for itself, with checksums of their values at `join`."""

    def __init__(self, model: nn.Module, exchanged: Sequence[ExchangedTensor]) -> None:
        own = [entry for entry in exchanged if entry.own and not _follows_weights(entry.owner, entry.slot)]
        stored = model.state_dict(keep_vars=True) if own else {}
        self._sums = [(entry, _checksum(entry.current())) for entry in own if entry.spec.name in stored]

    def warn_of_changed(self) -> None:
        """Warn of the buffers that training has changed: each node has changed them by its own batches."""
        if names := [entry.spec.name for entry, before in self._sums if _checksum(entry.current()) != before]:
            warn(
                reworded(
                    f"the nodes' final models differ in {join_names(names)}: training changes these buffers, and each "
                    f'node keeps its own. To average them, pass averaged=["{names[0]}"] to join()'
                )
            )


def _follows_weights(module: nn.Module, slot: str) -> bool:
    """Return whether a module computes this buffer from its weights, and not from the node's batches.

    The vectors of a spectral norm estimate a weight's singular vectors, so those of any node fit the common weights.
    `Pruning` reports the masks.
    """
    if is_mask(module, slot) or type(module).__module__ == parametrizations.__name__:
        return True
    norms = (hook for hook in module._forward_pre_hooks.values() if isinstance(hook, SpectralNorm))
    return any(slot in (f"{norm.name}_u", f"{norm.name}_v") for norm in norms)


def _checksum(tensor: torch.Tensor) -> tuple[float, float]:
    """Return the sum of a tensor's finite values, and the sum of their squares."""
    values = local_part(tensor.detach()).float().nan_to_num(0.0, 0.0, 0.0)
    return float(values.sum()), float(values.square().sum())
