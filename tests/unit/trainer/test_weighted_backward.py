"""A weighted backward pass multiplies what it adds to the parameters' gradients, and nothing else."""

from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from adpsgd_node.trainer.weighted_backward import backward_with


def weighted(weight, *parameters):
    backward = partial(backward_with, weight, [torch.optim.SGD(parameters, 0.1)], torch.autograd.backward)
    return mock.patch("torch.autograd.backward", backward)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_earlier_gradients_and_those_of_inputs_keep_their_size(dtype):
    parameter, inputs = nn.Parameter(torch.ones(1, dtype=dtype)), torch.ones(1, dtype=dtype, requires_grad=True)
    parameter.grad = torch.full_like(parameter, 100)
    with weighted(8 / 3, parameter):
        for _ in range(3):
            (parameter * inputs).sum().backward()
    assert parameter.grad.item() == pytest.approx(108, rel=4 * torch.finfo(dtype).eps)
    assert inputs.grad.item() == 3


def test_a_pass_inside_another_gets_the_weight_once():
    parameter = nn.Parameter(torch.ones(1))
    with weighted(4, parameter):
        inner = checkpoint(parameter.mul, torch.ones(1, requires_grad=True), use_reentrant=True)
        (inner + parameter).sum().backward()
    assert parameter.grad.item() == 8


def test_a_failed_pass_leaves_the_earlier_gradient():
    parameter = nn.Parameter(torch.ones(2))
    parameter.grad = torch.ones(2)
    with weighted(4, parameter), pytest.raises(RuntimeError, match="scalar outputs"):
        (2 * parameter).backward()
    assert parameter.grad.tolist() == [1, 1]


def test_sparse_gradients_get_the_weight():
    table = nn.Embedding(3, 1, sparse=True)
    with weighted(2, table.weight):
        for row in (0, 2, 2):
            table(torch.tensor(row)).sum().backward()
    assert table.weight.grad.to_dense().flatten().tolist() == [2, 0, 4]


@pytest.mark.filterwarnings("ignore:Using backward")
def test_a_gradient_with_a_graph_has_the_weight_in_that_graph():
    parameter = nn.Parameter(torch.ones(()))
    with weighted(2, parameter):
        for _ in range(2):
            parameter.square().backward(create_graph=True)
    assert (parameter.grad.item(), torch.autograd.grad(parameter.grad, parameter)[0].item()) == (8, 8)


@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("overlap", ["whole", "part"])
def test_gradients_that_share_memory_get_the_weight_once(overlap, passes) -> None:
    row, column = torch.nn.Parameter(torch.ones(4)), torch.nn.Parameter(torch.ones(4 if overlap == "whole" else 2))
    optimizer = torch.optim.SGD([row, column], lr=0.1)
    for _ in range(passes):
        padded = column if overlap == "whole" else torch.cat([torch.ones(2), column])
        backward_with(4.0, [optimizer], torch.autograd.backward, (row[None] + padded[None]).square().sum())
    assert {*row.grad.tolist(), *column.grad.tolist()} == {4.0 * 4 * passes}
