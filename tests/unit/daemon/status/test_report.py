"""What a node does regularly for its status does not grow with the run."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.status.report import MEMBERS_PER_S
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.telemetry.node_state import Problem
from support.status_bench import Bench

SECONDS = 64


@pytest.mark.parametrize("count", [8, 128, 1024])
async def test_members_are_examined_at_a_constant_pace(
    count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, Credentials())
    swim, examined = bench.node.session.membership.swim, []
    live = tuple(
        Member(NodeId(f"p{each}", 1), Address(f"p{each}:1"), 1, MemberState.ALIVE, Phase.TRAINING)
        for each in range(count)
    )
    monkeypatch.setattr(swim, "live", lambda: examined.append(second) or live)
    monkeypatch.setattr(type(bench.report.comparison), "trains", "lr=0.1")
    for second in range(SECONDS):
        swim.contacts.note(live[0].id, SelfReport(trains="lr=0.2", exchanged_with=f"q{second}"), second)
        bench.report.update(second)
        assert "p0 with lr 0.2 (here 0.1)" in bench.report.comparison.problems[Problem.DIFFERS]
    await bench.tasks.cancel()
    assert sorted(set(examined)) == list(range(0, SECONDS, max(1, count // MEMBERS_PER_S)))
    assert {met.other for met in bench.node.encounters.recent(SECONDS)} == {f"q{second}" for second in examined}
