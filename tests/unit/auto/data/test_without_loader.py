"""A script without a loader joins before its first optimizer step, unless it learns by reinforcement."""

from __future__ import annotations

import sys
import types

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto.data import without_loader
from adpsgd_node.auto.data.without_loader import FirstStep, check_shareable, check_stream
from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.auto_options import AutoOptions, is_variable, names_variable


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_the_first_step_has_the_hooks_that_are_added_just_before_it(has_scheduler: bool) -> None:
    optimizer, calls = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1), []
    if has_scheduler:
        torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    own = vars(optimizer).get("step")

    def join(stepping) -> None:
        first.close()
        stepping.register_step_pre_hook(lambda *_: calls.append("hook"))
        calls.append("join")

    (first := FirstStep(join)).watch([optimizer])
    first.watch([optimizer])
    optimizer.step()
    optimizer.step()
    assert calls == ["join", "hook", "hook"]
    assert vars(optimizer).get("step") is own


def test_reinforcement_learning_is_refused_by_name_unless_the_user_says_otherwise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gymnasium = types.SimpleNamespace(Env=type("Env", (), {}))
    monkeypatch.setitem(sys.modules, "gymnasium", gymnasium)
    monkeypatch.setattr(without_loader, "unseen_loaders", list)  # other tests leave loaders behind
    check_shareable("optimizer")
    gymnasium.environment = gymnasium.Env()
    with pytest.raises(ConfigError, match=r"reinforcement learning.*--without-loader"):
        check_shareable("optimizer")
    monkeypatch.setenv(AUTO_VARIABLE, AutoOptions(without_loader=True).encode())
    check_shareable("optimizer")


class Stream(IterableDataset):
    def __iter__(self):
        return iter(())


def test_a_stream_is_refused_only_if_it_has_the_environment_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    gymnasium = types.SimpleNamespace(Env=type("Env", (), {}))
    monkeypatch.setitem(sys.modules, "gymnasium", gymnasium)
    environment, stream = gymnasium.Env(), Stream()
    check_stream(DataLoader(stream))
    check_stream(None)
    stream.environment = environment
    with pytest.raises(ConfigError, match=r"reinforcement learning.*Train on one machine"):
        check_stream(DataLoader(stream))


@pytest.mark.parametrize("option", ["n", "state[n]", 'state["n"]', "state['n']", "lib.loop:n", "lib.loop:state[n]"])
def test_a_variable_can_be_named_with_or_without_its_module_owner_and_quotes(option: str) -> None:
    assert is_variable(option)
    assert names_variable(option, "lib.loop", "state['n']")
    assert not names_variable(option, "lib.loop", "state['turn']")
    assert names_variable(option, "other", "state['n']") == (":" not in option)


@pytest.mark.parametrize("option", ["", "1", "a b", "f()", "a:b:c", "n + 1", "x" * 300])
def test_other_texts_name_no_variable(option: str) -> None:
    assert not is_variable(option)
