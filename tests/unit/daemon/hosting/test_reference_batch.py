"""The daemon passes the reference batch between the script and the run, and says once how their batches differ."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.reference import StepSize
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run, RunState
from adpsgd_node.daemon.hosting import reference
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Mock:
    log = Mock()
    monkeypatch.setattr(reference, "EventLog", lambda _: log)
    return log


def followed(run: Run, own: StepSize, *entries: ProgressEntry, step: int = 100) -> Header:
    header, progress = Header(np.zeros(HEADER_BYTES, np.uint8)), ProgressCounter()
    header.own_step_size, header.step = own, step
    progress.merge(entries)
    batch = reference.ReferenceBatch(run, adaptive=False)
    for _ in range(2):
        batch.follow(header, progress)
    return header


@pytest.mark.parametrize(("step", "expected"), [(0, StepSize()), (1, StepSize(32, 0.1))])
def test_the_first_nodes_batch_becomes_the_reference_once_it_has_made_a_step(log, step, expected) -> None:
    run = Run(RunState(expects_reference=True, adascale=Mode.ON))
    run.is_founder = True
    assert followed(run, StepSize(32, 0.1), step=step).reference == run.state.reference == expected
    assert not log.mock_calls


@pytest.mark.parametrize(("batch", "words"), [(8, "learning rate by 0.25"), (64, "as little as 0.5")])
def test_one_line_says_what_a_node_with_another_batch_does(log, batch, words) -> None:
    followed(Run(RunState(adascale=Mode.ON, reference_batch=32)), StepSize(batch))
    [call] = log.notice.mock_calls
    assert words in call.args[0]


def test_samples_are_not_weighed_toward_a_target_of_real_samples() -> None:
    for real in (False, True):
        assert followed(Run(RunState(adascale=Mode.ON, real_target=real)), StepSize(8)).weighs_samples != real


@pytest.mark.parametrize(("rows", "samples", "warnings"), [(12, 800, 0), (3, 800, 1), (0, 3200, 1)])
def test_unknown_batches_cause_a_warning_if_they_seem_to_differ(log, rows, samples, warnings) -> None:
    entries = ProgressEntry(NodeId("a", 1), 100, samples), ProgressEntry(NodeId("b", 1), 100, 800)
    followed(Run(RunState(adascale=Mode.ON, reference_rows=12)), StepSize(rows=rows), *entries)
    assert log.warning.call_count == warnings
