"""Which of the buffers that each node keeps for itself cause a warning at the run's end."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn

from adpsgd_node.trainer.model.buffers import OwnBuffers
from adpsgd_node.trainer.tensors.inventory import take_inventory


@pytest.mark.parametrize("spectral_norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_a_changed_bank_is_named_but_not_the_vectors_of_a_spectral_norm(
    spectral_norm: Callable[[nn.Module], nn.Module],
) -> None:
    torch.manual_seed(0)
    model = spectral_norm(nn.Linear(8, 8))
    model.register_buffer("bank", torch.zeros(3))
    own = OwnBuffers(model, take_inventory(model).exchanged)
    for parameter in model.parameters():
        nn.init.normal_(parameter)
    model(torch.randn(2, 8))
    model.bank += 1
    with pytest.warns(RuntimeWarning, match="final models differ in bank: "):
        own.warn_of_changed()
