"""A run keeps its best model, and finishes, while its machines come and go; `make preemption` tries many more seeds."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from preemption.judge import judge, report
from preemption.plan import draw_plan
from preemption.trial import Outcome, Saved, Trial
from support.node_process import Nodes


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", [0, 3])
async def test_the_best_model_outlasts_the_machines(nodes: Nodes, seed: int) -> None:
    plan = draw_plan(seed)
    outcome = await Trial(plan, nodes).run()
    wrong = judge(outcome)
    assert not wrong, report(plan, outcome, wrong)
    assert outcome.events, report(plan, outcome, ["the run has ended before the first event"])


def test_the_judge_finds_a_model_under_any_name_but_only_in_a_whole_file(tmp_path: Path) -> None:
    def save(name: str, weights: bytes) -> Path:
        with zipfile.ZipFile(tmp_path / name, "w") as archive:
            archive.writestr("best/data/0", weights)
        return tmp_path / name

    outcome = Outcome(volumes=[tmp_path], saved=[Saved(1.0, 2, "early", b"better"), Saved(5.0, 0, "late", b"worse")])
    save("best.pt", b"worse")
    assert "the best one that is left has 5.0" in judge(outcome)[0]
    copy = save("copy", b"better")
    assert judge(outcome) == []
    copy.write_bytes(copy.read_bytes()[:-10])
    assert "no file has the best model" in judge(outcome)[0]
