"""Nodes never agree on half a model: drawn models, optimizers and changes, in one process."""

from __future__ import annotations

import pytest
import torch

from adpsgd_node.trainer.model.frozen import TensorDigests
from alike.case import draw
from alike.memory import carry_out
from support.seeds import slices

pytestmark = pytest.mark.extended

AT_ONCE = 25


@pytest.fixture(autouse=True, scope="module")
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", slices(500, AT_ONCE, always=25))
def test_all_tensors_agree_or_somebody_is_told_by_name(first: int) -> None:
    for seed in range(first, first + AT_ONCE):
        wrong, log = carry_out(draw(seed))
        assert not wrong, "\n".join([*log, str(draw(seed)), wrong])


@pytest.mark.parametrize("number", slices(3, at_once=1, always=1))
def test_it_is_noticed_when_frozen_parts_are_not_compared(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TensorDigests, "at_start", lambda _: {})
    monkeypatch.setattr(TensorDigests, "at_end", lambda _: {})
    unlike = [case for case in map(draw, range(100)) if case.frozen == "other" and not case.change]
    wrong, _ = carry_out(unlike[number])
    assert "base." in wrong
    assert "all ended well" in wrong
