"""One suite over every way of keeping a model in step with its model buffer."""

from __future__ import annotations

import contextlib
import copy
import io
from collections.abc import Callable, Iterator

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.errors import ModelError
from support.exact_view import exact_view
from support.replicas import CASES, Bound, bind, vector, whole

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("seeded")]


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Linear(9, 3))


class Tied(nn.Module):
    """Tied, frozen and unused parameters, an integer buffer, and one that state_dict leaves out."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(5, 4)
        self.head = nn.Linear(4, 5, bias=False)
        self.head.weight = self.embed.weight
        self.frozen = nn.Parameter(torch.ones(3), requires_grad=False)
        self.unused = nn.Parameter(torch.full((2,), 8.0))
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("cache", torch.zeros(2), persistent=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        self.count += 1
        return self.head(self.embed(tokens))


OPTIMIZERS: dict[str, Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer]] = {
    "momentum": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True),
    "adam": lambda parameters: torch.optim.Adam(parameters, lr=0.01, eps=1e-4),
    "adamw-foreach": lambda parameters: torch.optim.AdamW(parameters, lr=0.01, eps=1e-4, foreach=True),
    "lbfgs": lambda parameters: torch.optim.LBFGS(parameters, lr=0.5, max_iter=4),
}


def hook(optimizer: torch.optim.Optimizer, bound: Bound) -> None:
    optimizer.register_step_pre_hook(lambda *_: bound.replica.before_step())
    optimizer.register_step_post_hook(lambda *_: bound.replica.after_step())


def rounds(bound: Bound, count: int) -> None:
    for _ in range(count):
        bound.round()


def seen(bound: Bound, name: str) -> np.ndarray:
    """Return a tensor as exchanges see it."""
    return bound.view()[bound.place(name)]


def flat(tensor: torch.Tensor) -> np.ndarray:
    return tensor.detach().float().reshape(-1).numpy(force=True)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int, after: Callable[[], None]) -> None:
    weight = next(model.parameters())
    generator = torch.Generator("cpu").manual_seed(11)
    for _ in range(steps):
        inputs = torch.randn(8, 6, generator=generator, device="cpu").to(weight)
        labels = torch.randint(0, 3, (8,), generator=generator, device="cpu").to(weight.device)

        def closure(inputs: torch.Tensor = inputs, labels: torch.Tensor = labels) -> torch.Tensor:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), labels)
            loss.backward()
            return loss

        optimizer.step(closure)
        after()


@pytest.mark.parametrize("optimizer_name", OPTIMIZERS)
@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_without_exchanges_training_is_bitwise_what_it_is_alone(
    kind: str, dtype: torch.dtype, optimizer_name: str
) -> None:
    plain = network().to(dtype)
    ours = copy.deepcopy(plain)
    train(plain, OPTIMIZERS[optimizer_name](plain.parameters()), 7, lambda: None)

    bound = bind(ours, kind)
    optimizer = OPTIMIZERS[optimizer_name](ours.parameters())
    hook(optimizer, bound)
    train(ours, optimizer, 7, lambda: bound.advance(40))

    assert torch.equal(vector(ours), vector(plain))
    bound.replica.flush()
    published = [seen(bound, name) for name in dict(ours.named_parameters())]
    expected = [flat(parameter) for parameter in plain.parameters()]
    assert all(np.array_equal(mine, other) for mine, other in zip(published, expected, strict=True))


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_a_delta_reaches_the_model_and_then_the_published_parameters(kind: str, dtype: torch.dtype) -> None:
    model = whole(network()).to(dtype)
    before = model[0].weight.detach().clone()
    bound = bind(model, kind)
    initial = bound.view()
    bound.add("0.weight", 2.0)
    assert np.array_equal(seen(bound, "0.weight"), initial[bound.place("0.weight")] + 2)
    for _ in range(4):
        bound.round()
        assert np.array_equal(seen(bound, "0.weight"), initial[bound.place("0.weight")] + 2)
    assert bound.model_buffer.pending_count() == 0
    assert torch.equal(model[0].weight, (before.float() + 2).to(dtype))
    assert np.array_equal(seen(bound, "0.bias"), initial[bound.place("0.bias")])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_parameter_that_gets_other_memory_after_a_step_is_published_with_its_own_values(
    kind: str, dtype: torch.dtype
) -> None:
    """As by `p.data = p.data.clamp(-1, 1)`: what was on its way to the host lies in memory that is free then."""
    if kind == "shared" and dtype is not torch.float32:
        return
    model = whole(nn.Linear(8, 8)).to(dtype)
    bound = bind(model, kind)
    values = bound.view()
    for step in range(1, 6):
        bound.model_buffer.header.step = step
        bound.model_buffer.request_publication(range(len(bound.model_buffer.layout.chunks)))
        bound.replica.set_progress(step, step)
        bound.replica.before_step()
        bound.replica.after_step()
        for parameter in model.parameters():
            parameter.data = parameter.data.clone()
        bound.complete()
        while bound.model_buffer.process_slots():
            pass
        assert np.array_equal(bound.view(), values)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_deltas_too_small_for_the_dtype_add_up(dtype: torch.dtype) -> None:
    model = nn.Linear(4, 4).to(dtype)
    with torch.no_grad():
        model.weight.fill_(3.0)
    bound = bind(model, "staged")
    for _ in range(64):
        bound.add("weight", 2.0**-12)
        bound.round()
    bound.round()
    assert torch.equal(model.weight, torch.full((4, 4), 3.0 + 2.0**-6, dtype=dtype))
    assert seen(bound, "weight").tolist() == [3.0 + 2.0**-6] * 16


def test_steps_and_small_deltas_keep_each_other_in_bf16() -> None:
    model = nn.Linear(4, 1, bias=False).to(torch.bfloat16)
    with torch.no_grad():
        model.weight.fill_(1.0)
    bound = bind(model, "staged")

    def step() -> None:
        with torch.no_grad():
            model.weight.mul_(2.0)

    for _ in range(3):
        bound.add("weight", 2.0**-10)  # hidden by rounding, so doubling the rounded weight does not double it
        bound.round()
    bound.round(step)
    bound.round()
    assert seen(bound, "weight").tolist() == [2.0 + 3 * 2.0**-10] * 4


def test_deltas_smaller_than_fp32_resolves_leave_fp64_parameters_as_fine_as_they_were() -> None:
    model = nn.Linear(1, 1, bias=False).double()
    with torch.no_grad():
        model.weight.fill_(1.0 + 2.0**-40)
    bound = bind(model, "staged")
    bound.add("weight", 0.5)
    rounds(bound, 3)
    assert model.weight.item() == 1.5 + 2.0**-40


def test_tied_parameters_stay_tied_and_frozen_integer_and_transient_tensors_stay_local(kind: str) -> None:
    model = Tied()
    bound = bind(model, kind)
    assert [placement.spec.name for placement in bound.model_buffer.layout.placements] == ["unused", "embed.weight"]
    weight = model.embed.weight.detach().clone()
    for chunk, (start, stop) in enumerate(bound.model_buffer.layout.chunks):
        bound.model_buffer.add_delta(chunk, np.ones(stop - start, np.float32))
    rounds(bound, 3)
    assert model.head.weight is model.embed.weight
    assert torch.equal(model.head.weight, weight + 1)
    assert (model.frozen.tolist(), model.cache.tolist(), model.count.item()) == ([1, 1, 1], [0, 0], 0)


def test_a_parameter_without_gradient_shifts_nothing(kind: str) -> None:
    model = Tied()
    bound, optimizer = bind(model, kind), torch.optim.Adam(model.parameters(), lr=0.1)
    hook(optimizer, bound)
    bound.add("unused", 0.5)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.tensor([0, 1, 2])).square().sum().backward()
        optimizer.step()
        bound.complete()
    assert model.unused.grad is None
    assert model.unused.tolist() == seen(bound, "unused").tolist() == [8.5, 8.5]


def test_a_buffer_that_the_forward_pass_replaces_is_still_exchanged(kind: str) -> None:
    class Averaging(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.scale = nn.Parameter(torch.ones(1))
            self.register_buffer("mean", torch.zeros(3))

        def forward(self, value: torch.Tensor) -> torch.Tensor:
            self.mean = self.mean + value  # a new tensor
            return self.mean.sum() * self.scale

    model = Averaging()
    bound = bind(model, kind)
    for _ in range(4):
        model(torch.ones(3))
        bound.round()
    bound.replica.flush()
    assert seen(bound, "mean").tolist() == [4, 4, 4]
    bound.add("mean", 10.0)
    for _ in range(3):
        model(torch.ones(3))
        bound.round()
    bound.replica.flush()
    assert model.mean.tolist() == [17, 17, 17]
    assert seen(bound, "mean").tolist() == [17, 17, 17]


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_what_a_forward_pass_adds_to_a_buffer_survives_an_application_right_after(
    kind: str, dtype: torch.dtype
) -> None:
    model = whole(nn.BatchNorm1d(4)).to(dtype)
    bound = bind(model, kind)
    for _ in range(4):
        bound.add("running_mean", 10.0)
        model.running_mean.add_(1)  # as a forward pass does, ahead of the optimizer's step
        bound.round()
    rounds(bound, 6)  # until the last one has been fetched and applied, which waits for the one before
    bound.replica.flush()
    assert model.running_mean.tolist() == [44] * 4
    assert not any("num_batches" in placement.spec.name for placement in bound.model_buffer.layout.placements)
    assert seen(bound, "running_mean").tolist() == [44] * 4


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_a_running_variance_never_falls_below_zero(kind: str, dtype: torch.dtype) -> None:
    """A delta is half the difference of past values: a variance that fell since then may be less than it takes away."""
    model = network().to(dtype)
    bound = bind(model, kind)
    bound.add("1.running_var", -7.0)
    rounds(bound, 4)
    assert model[1].running_var.tolist() == [0.0] * 9
    assert seen(bound, "1.running_var").tolist() == [0.0] * 9
    assert torch.isfinite(model.eval()(torch.zeros(2, 6, dtype=dtype))).all()


def test_settle_applies_everything_and_release_gives_the_model_its_own_memory(kind: str) -> None:
    model = whole(network())
    bound = bind(model, kind)
    weight = model[0].weight.detach().clone()
    bound.round()
    bound.add("0.weight", 1.0)
    bound.replica.flush()
    bound.add("0.weight", 2.0)
    bound.model_buffer.received[bound.place("0.bias")] += 5  # even where the version did not tell
    bias = model[0].bias.detach().clone()
    bound.replica.load_final_values()
    assert torch.equal(model[0].weight, weight + 1 + 2)
    assert torch.equal(model[0].bias, bias + 5)
    assert np.array_equal(
        exact_view(bound.model_buffer)[bound.place("0.weight")], model[0].weight.detach().reshape(-1).cpu()
    )
    bound.replica.release()
    bound.model_buffer.live[:] = -1
    assert torch.equal(model[0].weight, weight + 1 + 2)
    assert bound.engine is None or bound.engine.closed


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_binding_from_live_takes_what_a_peer_wrote_there(kind: str, dtype: torch.dtype) -> None:
    model = network().to(dtype)
    bound = bind(model, kind)
    bound.model_buffer.live[:] = np.arange(bound.model_buffer.layout.elements) % 200
    bound.replica.bind(from_live=True)
    assert model[0].weight.reshape(-1).tolist() == list(range(54))
    bound.round()
    assert seen(bound, "0.weight").tolist() == list(range(54))


@pytest.mark.parametrize("move", ["double", "assign"])
def test_a_model_that_is_moved_after_join_is_noticed_and_the_tensor_named(kind: str, move: str) -> None:
    model = network()
    bound = bind(model, kind)
    if move == "double":
        model.double()
    else:
        model.load_state_dict(network().state_dict(), assign=True)
    with pytest.raises(ModelError, match=r"0\.weight was moved or replaced after join"):
        bound.replica.flush()
    with pytest.raises(ModelError, match="before join"):
        rounds(bound, len(bound.model_buffer.layout.placements))  # one tensor is looked at in each step


def test_copying_or_saving_a_bound_model_does_not_take_the_model_buffer_along(kind: str) -> None:
    def size(part: nn.Module) -> int:
        file = io.BytesIO()
        torch.save(part.state_dict(), file)
        return file.tell()

    model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 1))
    size_before, bias = size(model[1]), model[0].bias.detach().clone()
    bound = bind(model, kind)
    assert size(model[1]) < 2 * size_before < size(model)
    twin = copy.deepcopy(model)
    bound.add("0.bias", 1.0)
    rounds(bound, 3)
    assert torch.equal(twin[0].bias, bias)


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_channels_last_and_its_optimizer_state_from_before_go_on_as_they_are(kind: str, dtype: torch.dtype) -> None:
    def steps(model: nn.Module, optimizer: torch.optim.Optimizer, count: int) -> None:
        generator = torch.Generator("cpu").manual_seed(3)
        for _ in range(count):
            optimizer.zero_grad()
            inputs = torch.randn(2, 3, 6, 6, generator=generator, device="cpu").to(model[0].weight)
            model(inputs).square().mean().backward()
            optimizer.step()

    fused = dtype is torch.float32
    plain = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 4, 3)).to(dtype).to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(plain.parameters(), lr=0.01, eps=1e-4, fused=fused)
    steps(plain, optimizer, 2)
    ours = copy.deepcopy(plain)
    our_optimizer = torch.optim.AdamW(ours.parameters(), lr=0.01, eps=1e-4, fused=fused)
    our_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    bound = bind(ours, kind)
    hook(our_optimizer, bound)
    steps(ours, our_optimizer, 4)
    steps(plain, optimizer, 4)
    assert ours[1].weight.stride() == plain[1].weight.stride()
    assert torch.equal(vector(ours), vector(plain))
    bound.replica.flush()
    assert np.array_equal(seen(bound, "1.weight"), flat(plain[1].weight))


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_what_exchanges_bring_reaches_a_model_in_channels_last(kind: str, dtype: torch.dtype) -> None:
    model = whole(nn.Conv2d(3, 4, 3)).to(dtype).to(memory_format=torch.channels_last)
    rows = flat(model.weight).copy()
    bound = bind(model, kind)
    assert np.array_equal(seen(bound, "weight"), rows), "it is laid out as everywhere else"
    assert np.array_equal(flat(model.weight), rows)
    before = model.weight.detach().clone()
    delta = np.arange(model.weight.numel(), dtype=np.float32)
    bound.model_buffer.add_delta(0, delta[: bound.model_buffer.layout.chunks[0][1]])
    with torch.no_grad():
        model.weight.clamp_(max=4)  # by the script, between two steps: it must not be lost under the deltas
    rounds(bound, 4)
    length = bound.model_buffer.layout.chunks[0][1]
    expected = flat(before.clamp(max=4))
    expected[:length] += delta[:length]
    assert np.array_equal(flat(model.weight), expected)
    bound.replica.flush()
    assert np.array_equal(seen(bound, "weight"), expected)


def test_a_parameter_that_was_given_other_memory_comes_home_with_its_value(kind: str) -> None:
    model = whole(nn.Linear(4, 4))
    bound = bind(model, kind)
    bound.add("weight", 1.0)
    model.weight.data = torch.full((4, 4), 5.0)  # as scripts do that evaluate an average
    rounds(bound, 3)
    bound.replica.flush()
    assert model.weight.tolist() == [[6.0] * 4] * 4
    assert seen(bound, "weight").tolist() == [6.0] * 16


def test_a_model_sent_to_another_process_trains_on(kind: str) -> None:
    model = whole(nn.Linear(4, 4))
    bound = bind(model, kind)
    bound.add("weight", 1.0)
    weight = model.weight.detach().clone()
    model.share_memory()  # what pickling for another process does
    warns = pytest.warns(RuntimeWarning, match="weight was shared with another process") if kind == "shared" else None
    with warns or contextlib.nullcontext():  # of memory that only the other process goes on with
        rounds(bound, 3)
    assert torch.equal(model.weight, weight + 1)
    bound.replica.flush()
    assert np.array_equal(seen(bound, "weight"), flat(weight + 1))


class Observed(nn.Module):
    """Buffers that take their shape in the first pass, as observers of quantization have them."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 3)
        self.register_buffer("resized", torch.ones(1))
        self.register_buffer("replaced", torch.ones(1))
        self.register_buffer("running_level", torch.ones(2))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            self.resized.resize_(3).copy_(self.layer.weight.abs().amax(1))
            self.replaced = self.resized * 2
        return self.layer(inputs)


def test_a_buffer_of_the_nodes_own_may_take_another_shape(kind: str) -> None:
    model = Observed()
    bound = bind(model, kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hook(optimizer, bound)
    train(model, optimizer, 3, lambda: bound.advance(40))
    bound.add("running_level", 1.0)
    train(model, optimizer, 3, lambda: bound.advance(1 << 30))
    bound.replica.flush()
    bound.replica.load_final_values()
    bound.replica.release()
    assert model.running_level.tolist() == [2.0, 2.0]
    assert model.resized.shape == model.replaced.shape == (3,)
    assert torch.equal(model.replaced, 2 * model.resized)
    assert seen(bound, "replaced").tolist() == [1.0]


def test_a_large_memory_bank_lies_in_the_model_buffer_and_is_never_copied() -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("bank", torch.zeros(200, 128))
    bound = bind(model, "shared", chunk_bytes=4096)
    place = bound.place("bank")
    model.get_buffer("bank")[3] = 7.0
    assert bound.model_buffer.live[place].reshape(200, 128)[3].tolist() == [7.0] * 128, "no step has ended"
    bound.add("bank", 1.0)  # in a run that averages every buffer
    bound.round()
    assert set(model.get_buffer("bank").unique().tolist()) == {1.0, 8.0}
    model.bank = torch.ones(300, 128)  # a script may replace it by a larger one
    bound.round()
    assert model.get_buffer("bank").shape == (300, 128)


@pytest.mark.parametrize(("kind", "dtype"), CASES)
def test_a_replacement_mends_a_model_with_nan_and_what_exchanges_see_of_it(kind: str, dtype: torch.dtype) -> None:
    model = network().to(dtype)
    bound = bind(model, kind)
    model_buffer, header = bound.model_buffer, bound.model_buffer.header
    for tensor in (*model.parameters(), model[1].running_mean):
        tensor.data.fill_(torch.nan)
    bound.add("0.weight", 1.0)  # in 16 bits, its rounding error is NaN, too
    rounds(bound, 8)
    assert not model_buffer.pending_count()

    for chunk in range(len(model_buffer.layout.chunks)):
        model_buffer.drop_rounding_error(chunk)
    model_buffer.replacement[:] = 2.0
    header.loaded_step = header.step + 1
    assert not model_buffer.has_published_load()
    bound.round(bound.replica.load_replacement)
    rounds(bound, 4)
    assert model_buffer.has_published_load()
    assert (vector(model) == 2).all()
    assert all((seen(bound, one.spec.name) == 2).all() for one in model_buffer.layout.placements)
    assert np.isfinite(bound.view()).all()
