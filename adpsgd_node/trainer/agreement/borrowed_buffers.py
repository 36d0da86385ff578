"""Give the tensors that nodes do not average, such as a codebook, the values of one node while the script has an agreed
or a kept model. Otherwise, two scripts would validate and save different models. Runs on rank 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.model.frozen import FrozenTensor
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor


class BorrowedBuffers:
    """The node's own buffers that have another node's values at present."""

    def __init__(self) -> None:
        self._changed: list[tuple[Callable[[], torch.Tensor | None], torch.Tensor, torch.Tensor]] = []
        """What returns each such tensor, with its own and its borrowed values in host memory."""

    def borrow(self, entries: Sequence[ExchangedTensor], starts: Sequence[int], vector: Vector) -> None:
        """Set the own buffers among the entries to their parts of a vector, which `mark_present` has written."""
        self.give_back()
        for entry, start in zip(entries, starts, strict=True):
            if not entry.own or (tensor := entry.current()).shape != entry.spec.shape:
                continue
            part = vector[start : start + tensor.numel()]
            if part.view(np.uint32).any():
                values = torch.from_numpy(part + np.float32(0))  # -0 + 0 is 0
                self._borrow(entry.current, values.view(tensor.shape).to(tensor.dtype))

    def borrow_frozen(self, given: Iterable[tuple[FrozenTensor, torch.Tensor]]) -> None:
        """Set further tensors, which are not in the vector."""
        for frozen, values in given:
            self._borrow(frozen.in_module, values)

    def _borrow(self, current: Callable[[], torch.Tensor | None], borrowed: torch.Tensor) -> None:
        if (tensor := current()) is not None:
            own = tensor.detach().to("cpu", copy=True)
            if not torch.equal(own, borrowed):  # most buffers are constants, and some cannot be written to
                _set(tensor, borrowed)
                self._changed.append((current, own, borrowed))

    def give_back(self) -> None:
        """Restore the node's own values, except where the script has set others meanwhile."""
        changed, self._changed = self._changed, []
        for current, own, borrowed in changed:
            if (tensor := current()) is not None and torch.equal(tensor.cpu(), borrowed):
                _set(tensor, own)

    def keep(self) -> None:
        """Leave the borrowed values for good."""
        self._changed = []


def _set(tensor: torch.Tensor, values: torch.Tensor) -> None:
    with torch.inference_mode():  # in which the script may have made the tensor
        tensor.data.copy_(values)
