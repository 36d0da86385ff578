"""A function that the script passes on after its loop may be a second stage, unless it is still running."""

from __future__ import annotations

import pytest

from adpsgd_node.auto.summary import Subject, Summary
from adpsgd_node.trainer.node import loop_of
from support.counted_script import counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)


@pytest.mark.parametrize(("passed", "target"), [("setup", 40), ("fit", 0)])
def test_a_caller_that_is_passed_on_after_the_loop_is_no_second_stage(counted, passed: str, target: int) -> None:
    source = f"""
        import inspect
        def fit():
            for n in range(40):
                train()
        def save():
            inspect.signature({passed})
        def main():
            fit()
            save()
        def setup():
            main()
        setup()
        """
    counted.run(source)
    assert counted.target == target


PROJECT = """
import subprocess
class Learner:
    def fit(self):
        for n in range(40): train()
class Probe:
    def fit(self): pass
    def run(self): pass
    def upload(self):
        if not self: subprocess.run(["true"])
def run(): Learner().fit()
def fit_with(tool): tool.fit()
def made(kind): return [kind() for _ in "a"][0]
run()
"""


@pytest.mark.parametrize(
    ("later", "steps"),
    [
        ("made(Probe).run()", 40),
        ("made(Probe).upload()", 40),
        ("Probe().fit()", 40),
        ("probe = Probe()\nprobe.fit()", 40),
        ("fit_with(tool=Probe())", 40),
        ("fit_with(tool=Probe())\nfit_with(tool=Learner())", 80),
        ("tool = Probe()\ntool = Learner()\ntool.fit()", 80),
        ("made(Learner).fit()", 80),
        ("tool = made(Probe)\ntool.run = run\ntool.run()", 80),
    ],
)
def test_a_later_call_is_a_second_stage_only_if_it_can_reach_the_training(counted, later: str, steps: int) -> None:
    counted.run(PROJECT + "note(script.header.script_target)\n" + later, others=0)
    assert (counted.noted, counted.script.header.step) == ([40 if steps == 40 else 0], steps)


@pytest.mark.parametrize(("calls", "target", "lines"), [(1, 0, 0), (2, 0, 1), (2, 60, 0)])
def test_stages_without_a_target_get_the_advice_to_give_all_their_epochs(counted, capsys, calls, target, lines) -> None:
    def summarize_first_epoch(steps: int) -> None:
        if steps == 10:
            Summary(loop_of(counted._node), Subject("model", "loader", "train.py:1")).update(True)

    counted.note = summarize_first_epoch
    source = "def fit():\n    for epoch in range(3):\n        for batch in loader: train()\n"
    source += "        note(script.header.step)\n" + "fit()\n" * calls
    counted.run(source, samples=10, others=0, target=target)
    assert capsys.readouterr().err.count("--samples N, where N counts all stages") == lines


def test_the_epochs_of_a_librarys_first_stage_are_not_the_runs_target(counted, tmp_path) -> None:
    (path := tmp_path / "site-packages" / "engine.py").parent.mkdir()
    path.write_text("def fit(loader, train):\n    for epoch in range(3):\n        for batch in loader: train()")
    counted.run(f"import runpy\nfit = runpy.run_path({str(path)!r})['fit']\n" + "fit(loader, train)\n" * 2, samples=10)
    assert (counted.target, counted.warnings) == (0, [])
    assert counted.steps == pytest.approx(30, abs=4)
