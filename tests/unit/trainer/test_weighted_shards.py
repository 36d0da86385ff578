"""A model with `fully_shard` gets the weight of a divided step once, although it computes with gathered copies."""

import copy

import pytest
import torch
from torch import distributed, nn

from adpsgd_node.trainer.weighted_backward import backward_with


@pytest.mark.slow
def test_sharded_gradients_get_the_weight_once():
    from torch.distributed.fsdp import fully_shard

    model, inputs = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)), torch.randn(2, 4)
    (plain := copy.deepcopy(model))(inputs).square().sum().backward()
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    try:
        for module in (model[0], model):
            fully_shard(module, mesh=distributed.init_device_mesh("cpu", (1,)))
        optimizers = [torch.optim.SGD(model.parameters(), 0.1)]
        for micro_batch in inputs.split(1):
            backward_with(3.0, optimizers, torch.autograd.backward, model(micro_batch).square().sum())
        for sharded, whole in zip(model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(sharded.grad.full_tensor(), 3 * whole.grad)
    finally:
        distributed.destroy_process_group()
