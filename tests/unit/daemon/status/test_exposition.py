"""The gauges of a node in this process, at each thing that may happen to it."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.progress import ProgressEntry
from adpsgd_node.core.run_state import RunState, Target
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import JoinError
from adpsgd_node.ids import NodeId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.run_key import VALIDITY_S, KeySource
from support.authority import key_file
from support.status_bench import Bench


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path, Credentials())
    yield bench
    await bench.tasks.cancel()


async def test_node_says_what_it_is_and_what_it_does(bench: Bench) -> None:
    assert bench.samples()["adpsgd_run_info,ad-psgd,n0,march,1.2.3"] == 1
    assert bench.samples()["adpsgd_phase,joining"] == 1
    bench.node.enter(Phase.IDLE)
    samples = bench.samples()
    assert [name for name, value in samples.items() if name.startswith("adpsgd_phase,") and value] == [
        "adpsgd_phase,idle"
    ]
    assert samples["adpsgd_ready"] == 0
    bench.node.training.has_model = True
    assert bench.samples()["adpsgd_ready"] == 1


async def test_each_problem_has_its_kind(bench: Bench) -> None:
    node = bench.node
    assert bench.problems() == set(), "its seeds may still answer"
    node.session.membership.shut_out = "n1: Connection refused"
    assert bench.problems() == {"seeds"}
    node.enter(Phase.IDLE)
    assert bench.problems() == set()
    bench.pulse.stalled = True
    assert bench.problems() == {"stalled"}
    bench.pulse.stalled = False
    node.checkpointing.final_model_writer.problem = "the disk is full"
    assert bench.problems() == {"storage"}
    node.training.mark_poisoned("a parameter is not finite")
    assert bench.problems() == {"storage", "not_finite"}
    node.fail(JoinError("no seed"))
    assert bench.problems() == {"storage", "not_finite", "ending"}


async def test_metrics_page_and_log_tell_the_same_time_left(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    node = bench.node
    progress = node.session.membership.swim.progress
    progress.merge([ProgressEntry(NodeId("n1", 1), 100, 1_000_000)])  # trained by a node that is gone
    node.run.hear(RunState(begun_ms=1_700_000_000_500, target=Target(1, 1_010_100)))
    bench.report.update(0)
    assert math.isnan(bench.samples()["adpsgd_run_remaining_seconds"])
    node.enter(Phase.TRAINING)
    monkeypatch.setattr(bench.pulse, "relative_speed", lambda now: 1.0)
    for second in range(1, 12):
        progress.merge([ProgressEntry(node.session.identity, second, 100 * second)])
        bench.report.update(second)
    assert bench.samples()["adpsgd_run_remaining_seconds"] == pytest.approx(90)
    assert bench.samples()["adpsgd_run_started_timestamp_seconds"] == 1_700_000_000.5
    status = to_json(bench.report.status(11))
    assert (status["run_left_s"], status["run_samples_per_s"], status["samples_per_s"]) == (90, 100, 100)
    reading = bench.report.reading(11)
    assert (reading.left_s, reading.samples_per_s) == (90, 100)


async def test_run_that_nobody_trains_never_arrives(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.node.run.hear(RunState(begun_ms=1, target=Target(1, 1000)))
    bench.node.enter(Phase.TRAINING)
    bench.report.update(0)
    assert math.isnan(bench.samples()["adpsgd_run_remaining_seconds"])  # its first steps are on their way
    bench.node.enter(Phase.POISONED)
    bench.report.update(1)
    assert bench.samples()["adpsgd_run_remaining_seconds"] == math.inf


async def test_certificate_is_shown_with_its_whole_life(tmp_path: Path) -> None:
    without = Bench(tmp_path, Credentials())
    assert math.isnan(without.samples()["adpsgd_certificate_expires_timestamp_seconds"])
    bench = Bench(tmp_path, Credentials(source=KeySource(key_file(tmp_path))))
    samples, now = bench.samples(), time.time()
    assert samples["adpsgd_certificate_expires_timestamp_seconds"] == pytest.approx(now + VALIDITY_S, abs=60)
    assert samples["adpsgd_certificate_begins_timestamp_seconds"] == pytest.approx(now - VALIDITY_S, abs=60)
