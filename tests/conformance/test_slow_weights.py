"""Every kind of replica passes the deltas that reach the model on to an optimizer's copies of the weights."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from adpsgd_node.trainer.model.slow_weights import SlowWeight, SlowWeights
from support.replicas import CASES, bind, whole

pytestmark = pytest.mark.usefixtures("seeded")


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_a_copy_moves_as_far_as_its_weight(kind: str, dtype: torch.dtype, memory_format: torch.memory_format) -> None:
    model = whole(nn.Conv2d(3, 5, 3)).to(dtype, memory_format=memory_format)
    bound = bind(model, kind)
    first, bias = model.weight.detach().float().clone(), model.bias.detach().clone()
    slow = [SlowWeight(first.clone(), model.weight), SlowWeight(bias.clone(), model.bias)]
    bound.replica.on_delta = SlowWeights(lambda: slow).add
    for _ in range(8):
        bound.add("weight", 0.3)  # 16 bits lose a part of it to rounding
        for _ in range(4):
            bound.round()
    assert_close(model.weight.float(), first + 2.4, atol=0.05, rtol=0)
    assert_close(slow[0].copy, model.weight.float())
    assert torch.equal(slow[1].copy, bias)
