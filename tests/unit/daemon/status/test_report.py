"""A node in this process: each problem is found once, and shown alike by metrics, status, status page and `explain`."""

from __future__ import annotations

import io
import math
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import pytest
from rich.console import Console

from adpsgd_cli.node.status_view import to_table
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import RunState, Target
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.status.report import MEMBERS_PER_S
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import JoinError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.run_key import VALIDITY_S, KeySource
from adpsgd_node.telemetry.node_state import Problem
from adpsgd_node.wire.admin import decode_status, encode_status
from support.authority import Authority, key_file
from support.status_bench import Bench

Fault = Callable[[Bench, pytest.MonkeyPatch], None]
PEER = Member(NodeId("n3", 1), Address("n3:7400"), 1, MemberState.ALIVE, Phase.TRAINING)


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path, Credentials())
    yield bench
    await bench.tasks.cancel()


def refused(bench: Bench, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(bench.node.session.membership, "peers", lambda: [PEER])
    patch.setattr(bench.node.session.engine, "paused_with", lambda peer: True)


def expiring(bench: Bench, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Credentials, "current", Authority(bench.node.config.output / "ca").credentials("n0").current)


def compared(kind: Problem, what: str) -> Fault:
    return lambda bench, _: bench.report.comparison.problems.update({kind: what})


def sets(path: str, value: object) -> Fault:
    """Return a fault that sets an attribute of a part of the bench."""
    part, _, name = path.rpartition(".")
    return lambda bench, _: setattr(attrgetter(part)(bench), name, value)


def patches(kind: type, problem: str) -> Fault:
    return lambda _, patch: patch.setattr(kind, "problem", problem)


def fails(bench: Bench, _: pytest.MonkeyPatch) -> None:
    bench.node.fail(JoinError("its disk is gone"))


def diverges(bench: Bench, _: pytest.MonkeyPatch) -> None:
    bench.node.training.mark_poisoned("NaN since step 7")


def hangs(bench: Bench, _: pytest.MonkeyPatch) -> None:
    bench.pulse.stalled, bench.pulse.hang = True, "it is stopped"


PHASES = {Problem.ENDING: Phase.IDLE, Problem.SEEDS: Phase.JOINING, Problem.NOT_FINITE: Phase.POISONED}
FAULTS: list[tuple[Problem, Fault, str, str]] = [
    (Problem.ENDING, fails, "is shutting down: its disk is gone", "restart this node"),
    (Problem.SEEDS, sets("node.session.membership.disbelief", "n0: another key"), "n0: another key", "replace the key"),
    (Problem.SEEDS, sets("node.session.membership.shut_out", "n0: refused"), "n0: refused", "correct --seeds"),
    (Problem.NOT_FINITE, diverges, "It reports: NaN since step 7", "lower the learning rate"),
    (Problem.STALLED, hangs, "it is stopped", "node.busy"),
    (Problem.UNREACHABLE, sets("node.session.membership.unanswered_pings", 9), "to 127.0.0.1:7400", "--advertise"),
    (Problem.REFUSED, refused, "n3 will not average with it", "not only its script"),
    (Problem.TOPOLOGY, patches(GossipDriver, "n0 and n1 never average"), "n0 and n1 never average", ""),
    (Problem.EXCHANGES, sets("report.exchanges.problem", "none has succeeded"), "none has succeeded", ""),
    (Problem.STORAGE, sets("node.checkpointing.final_model_writer.problem", "disk is full"), "disk is full", ""),
    (Problem.CREDENTIALS, patches(Credentials, "--tls-key: n0.key holds no key"), "holds no key", "without a restart"),
    (Problem.CERTIFICATE, expiring, "expires in 1 h", "replace the key or certificate"),
    (Problem.SLOWED, sets("report.exchanges.slowdown", "slowed by 9 %"), "slowed by 9 %", ""),
    (Problem.LOSS, compared(Problem.LOSS, "its loss stays at 9"), "stays at 9", ""),
    (Problem.APART, compared(Problem.APART, "models stay 80% apart"), "80% apart", ""),
    (Problem.DIFFERS, compared(Problem.DIFFERS, "n3 with lr 0.3"), "lr 0.3", ""),
    (Problem.VALIDATES, sets("report.idle_scripts.problem", "n0 only validates"), "only validates", ""),
]
"""The kind of a problem, what causes it, and words of the problem and of its remedy."""


@pytest.mark.parametrize(("kind", "fault", "cause", "to_do"), FAULTS)
async def test_metrics_status_page_and_explain_agree(bench: Bench, monkeypatch, kind, fault, cause, to_do) -> None:
    bench.node.enter(PHASES.get(kind, Phase.TRAINING))
    assert bench.problems() == set()
    fault(bench, monkeypatch)
    assert bench.problems() == {kind}

    status = bench.report.status(0.0)
    (finding,) = status.findings
    assert decode_status(encode_status(status)).findings == (finding,)
    (listed,) = to_json(status)["problems"]  # type: ignore[misc]
    own = status.members[0].report
    assert own is not None
    assert (own.problem, own.problem_kind) == (status.problem, kind)
    table = io.StringIO()
    Console(file=table, width=1000).print(to_table(status))
    explained = bench.report.explanation(0.0)
    for text in (listed["problem"], status.problem, table.getvalue(), bench.report.text(0.0), explained):
        assert cause.lower() in text.lower()
        assert finding.what.lower() in text.lower()
    for text in (listed["remedy"] or "", table.getvalue(), bench.report.text(0.0), explained):
        assert to_do in text.lower()
        assert finding.remedy.lower() in text.lower()


async def test_the_most_serious_problem_comes_first(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for _, fault, *_ in FAULTS:
        fault(bench, monkeypatch)
    assert [finding.kind for finding in bench.report.findings(0.0)] == list(Problem)
    assert bench.problems() == set(Problem)


async def test_node_says_what_it_is_and_what_it_does(bench: Bench) -> None:
    assert bench.samples()["adpsgd_run_info,ad-psgd,n0,march,1.2.3"] == bench.samples()["adpsgd_phase,joining"] == 1
    assert "is joining the run" in bench.report.explanation(0.0)
    assert bench.report.unready(0.0) == "it is joining the run"
    bench.node.session.membership.shut_out = "n1: Connection refused"
    bench.node.enter(Phase.IDLE)
    assert bench.problems() == set(), "a seed has answered after all"
    phases = [name for name, value in bench.samples().items() if name.startswith("adpsgd_phase,") and value]
    assert (phases, bench.samples()["adpsgd_ready"]) == (["adpsgd_phase,idle"], 0)
    bench.node.training.has_model = True
    assert bench.samples()["adpsgd_ready"] == 1


@pytest.mark.parametrize("count", [8, 128, 1024])
async def test_members_are_examined_at_a_constant_pace(bench: Bench, monkeypatch, count: int) -> None:
    swim, examined, seconds = bench.node.session.membership.swim, [], 64
    live = tuple(replace(PEER, id=NodeId(f"p{each}", 1), address=Address(f"p{each}:1")) for each in range(count))
    monkeypatch.setattr(swim, "live", lambda: examined.append(second) or live)
    monkeypatch.setattr(type(bench.report.comparison), "trains", "lr=0.1")
    bench.node.training.has_model = True
    for second in range(seconds):
        swim.contacts.note(live[0].id, SelfReport(trains="lr=0.2", exchanged_with=f"q{second}"), second)
        bench.report.update(second)
        assert "p0 with lr 0.2 (here 0.1)" in bench.report.comparison.problems[Problem.DIFFERS]
    assert sorted(set(examined)) == list(range(0, seconds, max(1, count // MEMBERS_PER_S)))
    assert {met.other for met in bench.node.encounters.recent(seconds)} == {f"q{second}" for second in examined}


async def test_a_node_is_ready_until_it_cannot_train_or_several_peers_refuse_it(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.node.enter(Phase.TRAINING)
    bench.node.training.has_model = True
    bench.node.checkpointing.final_model_writer.problem = "the disk is full"
    refused(bench, monkeypatch)
    assert bench.report.unready(0.0) is None, "a single peer may be wrong"
    monkeypatch.setattr(bench.node.session.engine, "refused_by_peers", lambda: "2 peers refuse")
    assert "n3 will not average with it" in (bench.report.unready(0.0) or "")
    hangs(bench, monkeypatch)
    assert "its script is stuck" in (bench.report.unready(0.0) or "")
    assert "its script is stuck" in bench.report.explanation(0.0), "it goes before what keeps it from exchanging"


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
