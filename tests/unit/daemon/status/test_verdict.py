"""`explain` finds the one cause that matters most, and says what to do about it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.control.node_files import KILLED, ExitNote
from adpsgd_node.daemon.status.verdict import RULES, judge, judge_end, judge_silence
from adpsgd_node.wire.admin import Evidence, Finding, Status
from support.run_pictures import healthy

LATE = Finding("slowed", "late", "It is 12 o'clock", "hurry")
STUCK = Finding("stalled", "its script is stuck")
STEPPING = {"script_pid": 4711, "script_age_s": 60.0, "step_age_s": 0.1, "exchange_age_s": 0.5}


def told(phase: Phase = Phase.TRAINING, evidence: Mapping[str, Any] | None = None, **changes: Any) -> Status:
    """Describe a node that is well but for what is given."""
    status = healthy()
    facts = Evidence(**{**STEPPING, **(evidence or {})})
    return replace(status, self_member=replace(status.self_member, phase=phase), evidence=facts, **changes)


def others(change: Callable[[Any], Any]) -> Status:
    """Change what is known of all members but the node itself."""
    status = told()
    return replace(status, members=(status.members[0], *map(change, status.members[1:])))


def gone() -> Status:
    return others(lambda entry: replace(entry, member=replace(entry.member, state=MemberState.DEAD), neighbor=False))


CAUSES = {
    "problem": (told(findings=(LATE,)), "trains, with a problem: late. It is 12 o'clock.", "hurry"),
    "problem that stops it": (told(findings=(STUCK, LATE)), "is not training: its script is stuck.", ""),
    "problem of an idle node": (told(Phase.IDLE, findings=(LATE,)), "is idle, with a problem: late", "hurry"),
    "unreached": (told(evidence={"unreached": ("n1 at a:1 or b:2",)}), "from n1 at a:1 or b:2", "--advertise"),
    "drained": (told(Phase.DRAINING), "is leaving the run", "nothing"),
    "no seed yet": (told(Phase.JOINING), "is joining the run", "wait a moment"),
    "never joined": (told(Phase.IDLE, trainer_pid=0), "has not called adpsgd_node.join()", "before the training loop"),
    "loads under auto": (told(Phase.IDLE, {"auto": True}, trainer_pid=0), "has not begun to train", "still loading"),
    "script ended": (
        told(Phase.IDLE, {"script_pid": 0, "script_end": "exited with status 1"}, trainer_pid=0),
        "exited with status 1",
        "read the script's last lines",
    ),
    "no parameters": (told(Phase.INITIALIZING, {"waits_for": "n3: it is slow"}), "n3: it is slow", "n3"),
    "no step": (told(evidence={"step_age_s": math.nan}), "takes no optimizer steps", "start the missing nodes"),
    "waits": (told(evidence={"steps_wait": True, "step_age_s": 40.0}), "is waiting for other nodes", "slowest node"),
    "refuses": (
        others(lambda entry: replace(entry, quarantine="norm jump")),
        "norm jump",
        "run `adpsgd-node explain` on",
    ),
    "left open": (told(Phase.FINISHED), "has finished before the run's target", "start the nodes again"),
    "finished": (told(Phase.FINISHED, samples_total=100, samples_target=100), "has finished", "nothing"),
    "settling": (told(Phase.SETTLING), "agreeing on the final model with the others", "wait"),
    "busy": (told(busy="validation"), "its script reports validation", "wait"),
    "left alone": (gone(), "the other nodes are gone", "restart them"),
    "alone": (replace(told(), members=told().members[:1]), "no other node has joined", "--seeds 10.0.0.1:7400"),
    "no target": (told(samples_target=0), "the run has no target", "`adpsgd-node set --samples N`"),
    "well": (told(), "trains and exchanges. Step 9800", "nothing"),
    "no exchange yet": (
        told(evidence={"exchange_age_s": math.nan}),
        "trains, but has not exchanged with another node yet. Step 9800",
        "nothing",
    ),
    "no averaging": (told(evidence={"exchange_age_s": math.nan, "averages": False}), "trains. Step 9800", "nothing"),
}


@pytest.mark.parametrize(("status", "cause", "next_step"), CAUSES.values(), ids=CAUSES)
def test_cause_and_next_step_are_named(status: Status, cause: str, next_step: str) -> None:
    text = str(judge(status))
    assert cause in text.partition(" Next: ")[0]
    assert next_step in text.partition(" Next: ")[2]


def test_every_rule_has_a_case() -> None:
    deciding = {next(rule for rule in RULES if rule(status) is not None) for status, _, _ in CAUSES.values()}
    assert {rule.__name__ for rule in RULES} == {rule.__name__ for rule in deciding}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (ExitNote(run="r", node="n", exit_code=KILLED, at=940.0), "it was killed. It started 1 min ago"),
        (
            ExitNote(run="r", node="n", exit_code=0, at=940.0),
            "it ended normally 1 min ago. Its training script had finished.",
        ),
        (ExitNote(run="r", node="n", exit_code=7, why="another model", at=940.0), "code 7. Reason: another model."),
    ],
)
def test_end_of_a_node_is_told(words: ExitNote, expected: str) -> None:
    assert expected in str(judge_end(words, 1000.0))


def test_silence_of_a_daemon_is_told_with_what_keeps_it() -> None:
    assert str(judge_silence("it is stopped")).startswith("does not answer. Its daemon is running: it is stopped.")
