"""Give the buffers that nodes do not average, such as a codebook, the values of one node while the script has an agreed
or a kept model. Otherwise, two scripts would validate and save different models. Runs on rank 0.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor


class BorrowedBuffers:
    """The node's own buffers that have another node's values at present."""

    def __init__(self) -> None:
        self._changed: list[tuple[ExchangedTensor, torch.Tensor, torch.Tensor]] = []
        """Each such buffer, with its own and its borrowed values in host memory."""

    def borrow(self, entries: Sequence[ExchangedTensor], starts: Sequence[int], vector: Vector) -> None:
        """Set the own buffers among the entries to their parts of a vector, which `mark_present` has written."""
        self.give_back()
        for entry, start in zip(entries, starts, strict=True):
            if not entry.own or (tensor := entry.current()).shape != entry.spec.shape:
                continue
            part = vector[start : start + tensor.numel()]
            if part.view(np.uint32).any():
                own = tensor.detach().to("cpu", copy=True)
                borrowed = torch.from_numpy(part + np.float32(0)).view(own.shape).to(own.dtype)  # -0 + 0 is 0
                if not torch.equal(own, borrowed):  # most buffers are constants, and some cannot be written to
                    _set(tensor, borrowed)
                    self._changed.append((entry, own, borrowed))

    def give_back(self) -> None:
        """Restore the node's own values, except where the script has set others meanwhile."""
        changed, self._changed = self._changed, []
        for entry, own, borrowed in changed:
            if torch.equal((tensor := entry.current()).cpu(), borrowed):
                _set(tensor, own)

    def keep(self) -> None:
        """Leave the borrowed values for good."""
        self._changed = []


def _set(tensor: torch.Tensor, values: torch.Tensor) -> None:
    with torch.inference_mode():  # in which the script may have made the tensor
        tensor.data.copy_(values)
