"""The script samples the gradient that its optimizer gets, as often as the daemon asks."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.core.gain.signal import MAX_COORDINATES
from adpsgd_node.core.gain.vectors import cosine_between
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.rate.gradient_sampler import MAX_TENSORS, GradientSampler, is_like_adam, sampled_elements


def sampling(model, *optimizers):
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    sampler = GradientSampler(lambda: list(model.parameters()), header)
    StepHooks(optimizers, lambda: None, sampler.after_step, begin=sampler.before_step, sampler=sampler)
    return header


@pytest.mark.parametrize(
    "kind", ["plain", "closure", "scaler", "two", pytest.param("compiled", marks=pytest.mark.slow)]
)
def test_the_sample_is_the_gradient_of_the_latest_step(kind):
    model, scaler = nn.Linear(9, 3), torch.amp.GradScaler("cpu", enabled=kind == "scaler")
    optimizers = {
        "plain": [torch.optim.SGD(model.parameters(), 0.1, 0.9, nesterov=True, foreach=True)],  # changes the gradient
        "two": [torch.optim.Adam([model.bias]), torch.optim.SGD([model.weight], 0.1)],
    }.get(kind) or [torch.optim.Adam(model.parameters(), fused=kind == "scaler")]
    header, compiled = sampling(model, *optimizers), torch.compile(optimizers[0].step, backend="eager")
    for inputs in torch.randn(3, 9):
        header.sample_gradient += 1
        model.zero_grad()
        (twin := copy.deepcopy(model))(inputs).square().sum().backward()
        backward = scaler.scale(model(inputs).square().sum()).backward
        if kind == "closure":
            optimizers[0].step(backward)
            continue
        backward()
        for optimizer in optimizers:
            compiled() if kind == "compiled" else scaler.step(optimizer)
        scaler.update()
    expected = torch.cat([parameter.grad.flatten() for parameter in twin.parameters()]).numpy()
    assert cosine_between(header.gradient[: header.gradient_length].astype(float), expected) == pytest.approx(1)
    assert (header.gradient_sampled, header.is_adaptive, header.lacks_momentum) == (3, kind != "plain", kind == "two")
    assert header.unlike_adam == (kind in ("plain", "two"))


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
def test_muon_is_not_like_adam():
    assert not is_like_adam(torch.optim.Muon([nn.Linear(2, 2).weight]))


@pytest.mark.parametrize(("sparse", "length"), [(False, 8), (True, 0)])
def test_a_sparse_gradient_gives_no_sample(sparse, length):
    model = nn.Embedding(4, 2, sparse=sparse)
    header = sampling(model, optimizer := torch.optim.SGD(model.parameters(), 0.1))
    model(torch.tensor(1)).sum().backward()
    optimizer.step()
    assert header.gradient_length == length


@pytest.mark.parametrize("sizes", [[4096 * 4096], [0, 5000, 3], [768 * 16, 16 * 3072] * 64, [10**9] + [10] * 999])
def test_the_sample_is_bounded_and_covers_the_columns_of_a_matrix(sizes):
    sampled = sampled_elements(sizes)
    assert len(sampled) <= MAX_TENSORS
    assert MAX_COORDINATES / 3 < sum(map(len, sampled.values())) <= MAX_COORDINATES
    assert len({element % 16 for element in max(sampled.values(), key=len)}) == 16


def sampled_with_table(kind: str, *, heard: int = 0):
    """Return the header after up to 20 steps of a small layer beside a large table, and the layer's gradient."""
    table, layer = nn.Embedding(100_000, 8, sparse=kind == "sparse"), nn.Linear(8, 16)
    model = nn.ModuleList([table, layer])
    header = sampling(model, optimizer := torch.optim.SGD(model.parameters(), 0.1))
    header.sample_gradient, header.heard_size_limit = 1, heard
    for _ in range(20):
        optimizer.zero_grad()
        inputs = torch.randn(4, 8) if kind == "unused" else table(torch.arange(4))
        loss = layer(inputs).square().sum() + (table.weight.sum() if kind == "busy" else 0)
        (loss * (kind != "no loss")).backward()
        optimizer.step()
        if header.gradient_sampled:
            break
    assert header.gradient_sampled == 1
    return header, torch.cat([layer.weight.grad.flatten(), layer.bias.grad]).numpy()


@pytest.mark.parametrize("kind", ["unused", "dense", "sparse"])
def test_a_large_table_with_hardly_any_gradient_is_left_out(kind):
    header, gradient = sampled_with_table(kind)
    assert header.size_limit == 400_000
    np.testing.assert_array_equal(header.gradient[: header.gradient_length], gradient)


@pytest.mark.parametrize("kind", ["busy", "no loss"])
def test_a_table_stays_if_it_has_gradients_or_nothing_has(kind):
    assert sampled_with_table(kind)[0].size_limit == 0


@pytest.mark.parametrize(("heard", "taken"), [(1000, 1000), (16, 0)])
def test_the_limit_of_a_peer_is_taken_if_enough_values_remain(heard, taken):
    assert sampled_with_table("busy", heard=heard)[0].size_limit == taken
