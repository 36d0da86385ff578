"""Messages fit a script that has no call of `join`."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from adpsgd_node.errors import ModelError
from adpsgd_node.trainer.model.guard import ModelGuard
from adpsgd_node.trainer.reporting import unchanged_script
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES, reworded, reworded_errors
from adpsgd_node.trainer.tensors.inventory import take_inventory


@pytest.fixture
def unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unchanged_script, "_lines", LOOP_LINES)


def test_a_script_that_joins_itself_gets_the_message_as_it_is() -> None:
    assert reworded("load weights before join()") == "load weights before join()"


@pytest.mark.usefixtures("unchanged")
def test_an_error_of_join_does_not_speak_of_the_call() -> None:
    with pytest.raises(ModelError, match=r"run one forward pass before training begins$"), reworded_errors():
        take_inventory(nn.LazyLinear(1))


@pytest.mark.usefixtures("unchanged")
def test_advice_about_an_argument_of_join_shows_the_lines_to_add_once() -> None:
    with pytest.raises(ModelError, match="remove bias from") as info, reworded_errors(), reworded_errors():
        take_inventory(nn.Linear(1, 1), local=["bias"], averaged=["bias"])
    assert str(info.value).count(LOOP_LINES) == 1


@pytest.mark.usefixtures("unchanged")
def test_a_script_that_unfreezes_a_parameter_is_told_of_the_option() -> None:
    model = nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    guard = ModelGuard(take_inventory(model), [optimizer])
    model.bias.requires_grad_(True)
    with pytest.raises(ModelError, match=r"bias was frozen when training began.*--thaw") as info, reworded_errors():
        guard.check(optimizer)
    assert LOOP_LINES not in str(info.value)
