"""Weights that a script loads after `join` do not replace a trained model."""

from __future__ import annotations

import copy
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
