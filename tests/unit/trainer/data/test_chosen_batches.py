"""An unchanged script that chooses its batches gets its own random numbers, or stops if another node has the same."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, IGNORED_STEPS
from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.data import chosen_batches
from adpsgd_node.trainer.data.chosen_batches import ChosenBatches
from adpsgd_node.trainer.random_numbers.own_generators import own_generators
from adpsgd_node.trainer.reporting import unchanged_script
from support.joined_script import new_header

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unchanged_script, "_lines", unchanged_script.LOOP_LINES)
    monkeypatch.setattr(chosen_batches, "_earlier_digests", [])


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ModuleDict({"place": nn.Linear(1, 1), "data": nn.Linear(1, 1), "head": nn.Linear(1, 1)})

    def forward(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        return self.parts.head(self.parts.place(torch.ones(1)) + self.parts.data(batch["x"]))


@pytest.mark.parametrize(
    "called", [lambda model: model, lambda model: model.forward, lambda model: torch.compile(model, backend="eager")]
)
def test_digests_depend_on_the_batches_and_not_on_the_weights(called: Callable[[Model], Any]) -> None:
    def digests(first: int) -> tuple[int, ...]:
        forward, header = called(model := Model()), new_header()
        chosen = ChosenBatches(model, header, 0, 1, by_framework=False)
        for value in range(first, first + IGNORED_STEPS + COMPARED_STEPS):
            forward({"x": torch.full((1,), float(value))})
            chosen.after_step()
        return header.batch_digests

    ours = digests(0)
    assert len(set(ours)) == COMPARED_STEPS
    assert ours[1:] == digests(1)[:-1]


@pytest.mark.parametrize(
    ("digests", "by_framework", "said"),
    [([7] * 24, False, "nothing to share"), ([7] * 24, True, "nothing to share"), (range(24), True, "DataLoader")],
)
def test_a_node_that_only_repeats_the_work_of_another_stops(digests: Any, by_framework: bool, said: str) -> None:
    chosen = ChosenBatches(Model(), header := new_header(), 0, 1, by_framework=by_framework)
    header.batch_digests, header.same_batches = tuple(digests), "b"
    with pytest.raises(ConfigError, match=said):
        chosen.after_step()


@pytest.mark.parametrize(
    ("trainings", "is_compared"),
    [
        ([[1] * 12] * 3, True),
        ([[1] * 12] * 2, False),
        ([[1] * 12, [2] * 12, [1] * 12], False),
        ([[1] * 20, [1, 2], [1] * 20], False),
    ],
)
def test_steps_on_one_batch_count_across_short_trainings(trainings: list[list[int]], is_compared: bool) -> None:
    for batches in trainings:
        chosen = ChosenBatches(model := Model(), header := new_header(), 0, 1, by_framework=False)
        for value in batches:
            model({"x": torch.full((1,), float(value))})
            chosen.after_step()
        chosen.close()
    assert len(header.batch_digests) == COMPARED_STEPS * is_compared
    assert len(set(header.batch_digests)) == is_compared


def test_a_plain_loop_with_a_fixed_order_goes_on_and_keeps_its_generators() -> None:
    own = random.Random(0)
    chosen = ChosenBatches(Model(), header := new_header(), 0, 1, by_framework=False)
    header.batch_digests, header.same_batches = tuple(range(COMPARED_STEPS)), "b"
    chosen.after_step()
    assert own.getstate() == random.Random(0).getstate()


def drawn(seed: int) -> list[float]:
    """Return a number of each of a script's generators, after they have got a node's seed."""

    def reader(rng: np.random.Generator) -> Any:
        while True:
            yield rng.random()

    own, twin = torch.Generator().manual_seed(0), torch.Generator().manual_seed(0)
    state, hidden = SimpleNamespace(rngs={"old": np.random.RandomState(0)}), reader(np.random.default_rng(0))
    draw = random.Random(0).random
    for generator in own_generators():
        generator.seed(seed)
    numbers = [torch.rand((), generator=one).item() for one in (own, twin)]
    return [*numbers, state.rngs["old"].rand(), next(hidden), draw()]


def test_own_generators_differ_by_node_and_equal_ones_stay_equal() -> None:
    before = torch.get_rng_state(), random.getstate()
    ours, theirs = drawn(1), drawn(2)
    assert ours == drawn(1)
    assert ours[0] == ours[1]
    assert not set(ours) & set(theirs)
    assert torch.get_rng_state().equal(before[0])
    assert random.getstate() == before[1]
