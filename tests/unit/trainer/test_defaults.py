"""Scripts may have torch make tensors elsewhere, in another dtype or without gradients: a node does not mind."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.checkpoint.extra_files import STATE_FILE
from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.joined_script import Start, exchange, fake_daemons, until
from support.trainer_world import Member, together

pytestmark = pytest.mark.extended


@contextlib.contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(before)


DEFAULTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "no device": lambda: torch.device("meta"),  # as with "cuda": a tensor made there does not meet one of the CPU
    "float64": lambda: default_dtype(torch.float64),
    "bfloat16": lambda: default_dtype(torch.bfloat16),
    "no gradients": torch.no_grad,
    "inference": torch.inference_mode,
}


start = pytest.fixture(fake_daemons)


def network() -> nn.Module:
    torch.manual_seed(3)
    model = nn.Sequential(nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(16, 2), nn.Linear(2, 1))
    model.register_buffer("scale", torch.ones(3))
    model[4].requires_grad_(False)
    return model.to(memory_format=torch.channels_last)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()


def life(start: Start, folder: Path, under: Callable[[], AbstractContextManager[object]], staged: bool) -> dict:
    """Return the tensors that a run ends with; all but the steps themselves is done under other defaults.

    A second life in the same folder goes on from the state that the first has kept.
    """
    kept = folder / "state" / STATE_FILE.format(1)
    kept.parent.mkdir(parents=True, exist_ok=True)
    restore = str(kept) if kept.exists() else ""
    daemon = start(output=str(folder), before_agreed=exchange, state_folder=str(kept.parent), restore=restore)
    model, inputs = network(), torch.ones(5, 1, 3, 3)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    with contextlib.ExitStack() as stack:
        with under():
            node = stack.enter_context(adpsgd_node.join(model, optimizer, batch_size=5, staged=staged))
            samples, rows = node.sampler(range(40)), node.shard(range(4))
            assert sorted(samples) == list(range(40))
        assert bool(optimizer.state) == bool(restore)
        for step in range(3):
            train(model, optimizer, inputs)
            assert list(rows)[-1] == 3
            daemon.model_buffer.header.save_state = min(1, step)
            with under():
                assert not node.should_stop
            exchange(daemon.model_buffer, 0.25)
        with under():
            result = node.finish()
    until(kept.exists)  # a thread of the node writes it
    train(model, optimizer, inputs)  # on its own
    return {name: values.tobytes() for name, values in read_tensors(result.path).items()}


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
def test_run_under_other_defaults_gives_the_same_model(start: Start, staged: bool, tmp_path: Path) -> None:
    usual = [life(start, tmp_path / "usual", contextlib.nullcontext, staged) for _ in range(2)]
    for name, under in DEFAULTS.items():
        assert [life(start, tmp_path / name, under, staged) for _ in range(2)] == usual, name


@pytest.mark.parametrize("name", ["no device", "float64", "bfloat16"])
def test_gradients_are_averaged_under_other_defaults(name: str) -> None:
    def average(member: Member) -> torch.Tensor:
        model = nn.Sequential(nn.Linear(2, 1, bias=False), nn.BatchNorm1d(1)).float().to_empty(device="cpu")
        inputs = torch.full((3, 2), member.rank + 1.0, dtype=torch.float32, device="cpu")
        for tensor in (*model.parameters(), *model.buffers()):
            tensor.data.fill_(1)
        with torch.device("meta") if name == "no device" else contextlib.nullcontext():  # each thread has its own
            strategy = member.average(model)
            model.eval()(inputs).sum().backward()
            strategy.before_step()
        assert model[0].weight.grad is not None
        return model[0].weight.grad

    with DEFAULTS[name]() if name != "no device" else contextlib.nullcontext():
        first, second = together(2, average)
    torch.testing.assert_close(first, torch.full((1, 2), 4.5), rtol=1e-4, atol=0)  # 3 (1 + 2) / 2
    assert torch.equal(first, second)


def test_model_made_for_inference_is_refused_by_name() -> None:
    with torch.inference_mode():
        model = nn.Linear(2, 1)
    with pytest.raises(ModelError, match=r"weight was created under .*: create the model outside"):
        take_inventory(model)
