"""Name the buffers in which the nodes' final models differ, as each node keeps its own."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import torch
from torch import nn

from adpsgd_node.text import join_names
from adpsgd_node.trainer.model.inventory import ExchangedTensor
from adpsgd_node.trainer.model.sharded import local_part
from adpsgd_node.trainer.unchanged_script import reworded


class OwnBuffers:
    """The stored buffers of one model that are not averaged, with checksums of their values at `join`."""

    def __init__(self, model: nn.Module, exchanged: Sequence[ExchangedTensor]) -> None:
        own = [entry for entry in exchanged if entry.own]
        stored = model.state_dict(keep_vars=True) if own else {}
        self._sums = [(entry, _checksum(entry.current())) for entry in own if entry.spec.name in stored]

    def warn_of_changed(self) -> None:
        """Warn of those that training has changed, on each node by its own batches."""
        if names := [entry.spec.name for entry, before in self._sums if _checksum(entry.current()) != before]:
            warnings.warn(
                reworded(
                    f"the nodes' final models differ in {join_names(names)}: training changes these buffers, and each "
                    f'node keeps its own. To average them, pass averaged=["{names[0]}"] to join()'
                ),
                RuntimeWarning,
                stacklevel=2,
            )


def _checksum(tensor: torch.Tensor) -> tuple[float, float]:
    values = local_part(tensor.detach()).float().nan_to_num(0.0, 0.0, 0.0)
    return float(values.sum()), float(values.square().sum())
