"""What a script gives to `node.log` and `node.busy` reaches the header, or is refused by name."""

from __future__ import annotations

import math
import os
import warnings
from decimal import Decimal

import numpy as np
import pytest
import torch

from adpsgd_node.core.run.logged_values import MAX_LOGGED, Logged
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.reporting.script_log import ScriptLog, busy


@pytest.fixture
def header() -> Header:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    header.reset()
    return header


@pytest.mark.parametrize(
    "value",
    [2, np.float32(2), np.array(2.0), torch.tensor([2.0], dtype=torch.bfloat16, requires_grad=True), Decimal(2)],
    ids=lambda value: type(value).__name__,
)
def test_any_kind_of_number_is_shown(header: Header, value: float) -> None:
    header.step = 7
    ScriptLog(header).note({"lr": value})
    assert header.logged.entries() == (Logged("lr", 2.0, 7),)


def test_loss_and_accuracy_also_have_their_own_fields(header: Header) -> None:
    log = ScriptLog(header)
    log.note({"loss": math.nan, "accuracy": None, "eval_loss": 1.0})
    assert header.non_finite == 1
    assert math.isnan(header.accuracy)
    log.note({"loss": 0.5, "accuracy": 0.75})
    assert (header.loss, header.accuracy, header.non_finite) == (0.5, 0.75, 0)
    assert [entry.name for entry in header.logged.entries()] == ["loss", "eval_loss", "accuracy"]


WRONG = ("much", [1.0, 2.0], torch.zeros(2), 1j, 10**400, object())


@pytest.mark.parametrize("wrong", WRONG, ids=lambda value: type(value).__name__)
def test_what_is_no_number_is_refused_by_name_and_nothing_is_shown(header: Header, wrong: object) -> None:
    with pytest.raises(ConfigError, match="score=.* is not one number"):
        ScriptLog(header).note({"loss": 0.5, "score": wrong})  # type: ignore[dict-item]
    assert math.isnan(header.loss)
    assert header.logged.entries() == ()


def test_names_beyond_the_limit_are_told_once(header: Header) -> None:
    log = ScriptLog(header)
    log.note({f"value {number}": number for number in range(MAX_LOGGED)})
    with pytest.warns(RuntimeWarning, match="top1, top5: .* 64"):
        log.note({"top1": 1.0, "value 0": 5.0, "top5": 2.0})
    assert header.logged.entries()[0].value == 5.0
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        log.note({"top1": 1.0})


def test_control_characters_in_names_are_escaped(header: Header) -> None:
    ScriptLog(header).note({'a\n"b"\x1b\udc80': 1.0})
    assert [entry.name for entry in header.logged.entries()] == ['a\\n"b"\\x1b\\udc80']


@pytest.mark.parametrize(
    ("before", "loss", "jump"),
    [([0.5] * 20, 51.0, 51.0), ([0.5] * 19, 51.0, 0), ([2.0] + [0.01] * 99, 51.0, 0), ([0.0] * 20, 1.0, 0)],
    ids=["jump", "too early", "as high as at first", "from zero"],
)
def test_a_loss_far_above_all_before_it_stays(header: Header, before: list[float], loss: float, jump: float) -> None:
    log = ScriptLog(header)
    for one in (*before, loss, 0.5):
        log.note({"loss": one})
    assert header.loss_jump == jump


def test_the_innermost_block_is_shown_and_the_outer_one_again_after_it(header: Header) -> None:
    with busy(header, "validation"):
        with pytest.raises(ValueError, match="no data"), busy(header, "saving figures"):
            assert header.busy == "saving figures"
            raise ValueError("no data")
        assert header.busy == "validation"
    assert header.busy == ""
    with busy(header, ""):
        assert header.busy, "a block without a name counts too"


def test_a_forked_worker_that_leaves_the_block_does_not_end_it(header: Header, monkeypatch: pytest.MonkeyPatch) -> None:
    block = busy(header, "validation")
    block.__enter__()
    monkeypatch.setattr(os, "getpid", lambda: 1)
    block.__exit__(None, None, None)
    assert header.busy == "validation"
