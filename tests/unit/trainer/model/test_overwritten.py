"""Weights that a script loads after `join` do not replace a trained model, unless that model is ruined."""

from __future__ import annotations

import copy
import math
import pickle

import pytest
import torch

from support.assigning_daemon import Script

OTHER = {"weight": torch.full((1, 1), 50.0), "bias": torch.zeros(1)}


def test_the_trained_model_returns_at_the_next_step_and_exchanges_wait_until_then(script: Script) -> None:
    script.join()
    script.train([0])
    trained = script.model.weight.item()
    script.model.load_state_dict(OTHER)
    assert script.header.loading
    with pytest.warns(RuntimeWarning, match=r"load_state_dict\(\) after join"):
        script.train([1])
    assert script.model.weight.item() == pytest.approx(trained, abs=0.01)
    assert not script.header.loading


@pytest.mark.filterwarnings("error")
def test_weights_may_be_loaded_before_the_first_step_and_swapped_for_an_evaluation(script: Script) -> None:
    script.join()
    script.model.load_state_dict(OTHER)
    script.train([0])
    own = copy.deepcopy(script.model.state_dict())
    script.model.load_state_dict({name: 0 * value for name, value in own.items()})
    script.model.load_state_dict(own)
    script.train([1])
    assert script.model.weight.item() == pytest.approx(50, abs=0.5)
    assert not script.header.loaded_step


def test_the_daemon_learns_of_loaded_weights_that_stay(script: Script) -> None:
    script.join()
    script.train([0, 1])
    script.model.load_state_dict({name: 1.01 * value for name, value in script.model.state_dict().items()})
    script.train([2, 3])
    assert script.header.loaded_step == 3


def test_a_copy_of_the_model_is_not_watched(script: Script) -> None:
    script.join()
    assert b"adpsgd" not in pickle.dumps(script.model)
    copy.deepcopy(script.model).load_state_dict(OTHER)
    assert not script.header.loading


def train_with_losses(script: Script, losses: list[float]) -> None:
    for loss in losses:
        script.node.log(loss=loss)
        script.train([0])


def spike(script: Script, weight: float, losses: list[float]) -> dict[str, torch.Tensor]:
    """Train, keep the weights, and train on from this weight with these losses; return the kept weights."""
    script.model.weight.data.fill_(10.0)
    script.join()
    train_with_losses(script, [1.0, 0.9, 1.1, 1.0, 0.95, 1.05])
    kept = copy.deepcopy(script.model.state_dict())
    script.model.weight.data.fill_(weight)
    train_with_losses(script, losses)
    return kept


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("weight", "losses", "jumped_step"),
    [(300.0, [1.0, 40.0, 30.0, 35.0], 7), (300.0, [math.nan], 0), (math.nan, [1.0], 0), (math.inf, [math.inf], 0)],
)
def test_a_reload_of_own_weights_stays_after_a_jump(
    script: Script, weight: float, losses: list[float], jumped_step: int
) -> None:
    kept = spike(script, weight, losses)
    script.model.load_state_dict(kept)
    train_with_losses(script, [1.0])
    assert script.model.weight.item() == pytest.approx(kept["weight"].item(), abs=0.2)
    assert (script.header.loaded_step, script.header.jumped_step) == (script.header.step, jumped_step)


@pytest.mark.parametrize(
    ("losses", "own"), [([1.1, 1.3, 0.9], True), ([40.0, 1.0, 1.1, 0.9], True), ([40.0, 30.0], False)]
)
def test_a_load_is_undone_without_a_lasting_jump_or_if_the_weights_are_foreign(
    script: Script, losses: list[float], own: bool
) -> None:
    kept = spike(script, 300.0, losses)
    script.model.load_state_dict(kept if own else OTHER)
    with pytest.warns(RuntimeWarning, match=r"load_state_dict\(\) after join"):
        script.train([0])
    assert script.model.weight.item() == pytest.approx(300, abs=5)
