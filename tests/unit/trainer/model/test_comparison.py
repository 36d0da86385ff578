"""What must be the same on all nodes is digested: frozen parameters and integer buffers, as they are."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Iterator

import pytest
import torch
from torch import nn

from adpsgd_node.core.tensor import CHANGED_BUFFER, CHANGED_PARAMETER, LARGE_BYTES
from adpsgd_node.trainer.device import reader
from adpsgd_node.trainer.model import frozen
from adpsgd_node.trainer.model.frozen import TensorDigests
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory

WIDTH = LARGE_BYTES // 32
"""Of a layer with 16 inputs: its weight is large."""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(16, WIDTH).requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 2)
        self.register_buffer("order", torch.arange(5))


def comparison(model: nn.Module) -> TensorDigests:
    return FrozenSaver(take_inventory(model), "").comparison


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(3)
    return Model()


def test_a_model_made_with_the_same_seed_is_the_same_and_with_another_it_is_not(model: nn.Module) -> None:
    first = comparison(model).at_start()
    assert list(first) == ["order", "base.weight", "base.bias"], "all that is not exchanged, but no counter of batches"
    torch.manual_seed(3)
    assert comparison(Model()).at_start() == first
    other = comparison(Model()).at_start()
    assert [name for name in first if other[name] != first[name]] == ["base.weight", "base.bias"]


def test_strides_do_not_matter(model: nn.Module) -> None:
    before = comparison(model)
    first, last = before.at_start(), before.at_end()
    model.base.weight = nn.Parameter(model.base.weight.t().contiguous().t(), requires_grad=False)
    after = comparison(model)
    assert (after.at_start(), after.at_end()) == (first, last)


def test_what_changes_after_it_was_read_is_read_again(model: nn.Module) -> None:
    compared = comparison(model)
    compared.start()
    before = compared.at_end()
    assert compared.at_end() == comparison(model).at_end() == before
    with torch.no_grad():
        model.base.weight[7, 3] += 1
        model.order[2] = 9
    after = compared.at_end()
    assert [name for name in after if after[name] != before[name]] == ["order", "base.weight"]
    anew = comparison(model).at_end()
    assert [name for name in anew if anew[name] != before[name]] == ["order", "base.weight"]


def test_what_has_not_changed_is_not_read_again(model: nn.Module, monkeypatch: pytest.MonkeyPatch) -> None:
    compared = comparison(model)
    compared.start()
    assert compared._reading is not None
    compared._reading.join()
    expected = comparison(model).at_end()
    read: list[int] = []
    digest = frozen._digest
    monkeypatch.setattr(frozen, "_digest", lambda tensor, parts: read.append(tensor.numel()) or digest(tensor, parts))
    assert compared.at_end()["base.weight"] == expected["base.weight"]
    assert read == [5, WIDTH]  # the small ones only


def test_a_counter_that_the_script_raises_says_so_and_warns_nobody(
    model: nn.Module, recwarn: pytest.WarningsRecorder
) -> None:
    compared = comparison(model)
    compared.start()
    model.order += 1
    compared.check()
    assert compared.at_end()["order"] == CHANGED_BUFFER
    assert not recwarn.list


def test_frozen_parameter_that_changes_while_it_is_read_is_named(
    model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    def changed_meanwhile(tensor: torch.Tensor) -> Iterator[memoryview]:
        if threading.current_thread() is not threading.main_thread() and not changed:
            changed.append(tensor)
            with torch.no_grad():
                model.base.weight.mul_(0.99)
        yield from parts(tensor)

    changed: list[torch.Tensor] = []
    parts = reader.host_parts
    monkeypatch.setattr(reader, "host_parts", changed_meanwhile)
    compared = comparison(model)
    compared.start()
    with pytest.warns(RuntimeWarning, match=r"do not average frozen parameters: base\.weight"):
        found = compared.at_end()
    assert found["base.weight"] == CHANGED_PARAMETER


@pytest.mark.parametrize("name", ["weight", "bias"])
def test_a_frozen_parameter_that_changes_is_named_once_after_some_steps(model: nn.Module, name: str) -> None:
    compared = comparison(model)
    compared.start()
    compared.check()
    with torch.no_grad():
        getattr(model.base, name).mul_(0.99)
    with pytest.warns(RuntimeWarning, match=rf"do not average frozen parameters: base\.{name}\. .*averaged="):
        compared.check()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        found = compared.at_end()
    assert {key for key, value in found.items() if value == CHANGED_PARAMETER} == {f"base.{name}"}


@pytest.mark.filterwarnings("error")
def test_frozen_parameters_that_get_their_own_values_again_have_not_changed(
    model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`DistributedDataParallel` writes them all when it wraps the model, which may be while they are read."""

    def written_meanwhile(tensor: torch.Tensor) -> Iterator[memoryview]:
        with torch.no_grad():
            for parameter in model.base.parameters():
                parameter.copy_(parameter.clone())
        yield from parts(tensor)

    expected, parts = comparison(model).at_end(), reader.host_parts
    monkeypatch.setattr(reader, "host_parts", written_meanwhile)
    compared = comparison(model)
    compared.start()
    assert compared.at_end() == expected
    compared.check()
