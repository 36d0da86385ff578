"""Metrics on a device are logged in their order once they have arrived, and nothing waits for them before the end."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer import late_log
from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.late_log import LateLog
from adpsgd_node.trainer.reporting.script_log import ScriptLog


class Late(Readback):
    has_arrived = False


@pytest.fixture
def header(monkeypatch: pytest.MonkeyPatch) -> Header:
    """Return an empty header, and make all tensors count as those of a busy device."""
    monkeypatch.setattr(late_log, "Readback", Late)
    monkeypatch.setattr(late_log, "_is_on_device", lambda _: True)
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    header.reset()
    return header


def test_a_tensor_is_logged_as_it_was_and_before_later_numbers(header: Header, monkeypatch) -> None:
    log, output = LateLog(ScriptLog(header)), torch.tensor(2.0)
    log.note({"loss": output, "accuracy": output})
    log.note({"accuracy": 0.5})
    output.fill_(-1.0)
    log.poll()
    assert math.isnan(header.loss)
    monkeypatch.setattr(Late, "has_arrived", True)
    log.poll()
    assert (header.loss, header.accuracy) == (2.0, 0.5)


def test_closing_waits_and_so_do_later_calls_and_other_threads(header: Header) -> None:
    log = LateLog(ScriptLog(header))
    with ThreadPoolExecutor(1) as other:
        other.submit(log.note, {"accuracy": torch.tensor(0.5)}).result()
    log.note({"loss": torch.tensor(2.0)})
    assert header.accuracy == 0.5
    log.close()
    assert header.loss == 2.0
    log.note({"loss": torch.tensor(1.0)})
    assert header.loss == 1.0


def test_a_call_beyond_the_limit_waits_for_the_oldest(header: Header, monkeypatch) -> None:
    monkeypatch.setattr(late_log, "MAX_UNDER_WAY", 2)
    log = LateLog(ScriptLog(header))
    for loss in range(5):
        log.note({"loss": torch.tensor(loss)})
    assert header.loss == 2


def test_what_is_no_number_is_refused_at_once(header: Header) -> None:
    with pytest.raises(ConfigError, match="score=.* is not one number"):
        LateLog(ScriptLog(header)).note({"loss": torch.tensor(1.0), "score": "much"})  # type: ignore[dict-item]
