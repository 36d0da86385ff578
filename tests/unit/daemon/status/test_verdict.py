"""`explain` finds the one cause that matters most, and says what to do about it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.control.node_files import KILLED, ExitNote
from adpsgd_node.daemon.status.verdict import judge, judge_end, judge_silence
from adpsgd_node.wire.admin import Evidence, Finding, Status
from support.run_pictures import healthy

LATE = Finding("slowed", "late", "It is 12 o'clock", "hurry")
STUCK = Finding("stalled", "its script is stuck")
ENDED = {"step_age_s": math.nan}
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
    "refuses": (others(lambda entry: replace(entry, quarantine="norm jump")), "norm jump", "explain` on"),
    "late script": (told(Phase.FINISHED), "has the run's model, but its script", "stop this node"),
    "left open": (
        told(Phase.FINISHED, evidence=ENDED),
        "has finished before the run's target",
        "start the nodes again",
    ),
    "finished": (
        told(Phase.FINISHED, evidence=ENDED, samples_total=100, samples_target=100),
        "has finished",
        "nothing",
    ),
    "settling": (told(Phase.SETTLING), "agreeing on the final model with the others", "wait"),
    "busy": (told(busy="validation"), "its script reports validation", "wait"),
    "left alone": (gone(), "the other nodes are gone", "restart them"),
    "alone": (replace(told(), members=told().members[:1]), "no other node has joined", "--seeds 10.0.0.1:7400"),
    "no target": (told(samples_target=0), "the run has no target", "`adpsgd-node set --samples N`"),
    "well": (told(), "trains and exchanges. Step 9800", "nothing"),
    "no exchange yet": (told(evidence={"exchange_age_s": math.nan}), "with another node yet. Step 9800", "nothing"),
    "no averaging": (told(evidence={"exchange_age_s": math.nan, "averages": False}), "trains. Step 9800", "nothing"),
}


@pytest.mark.parametrize(("status", "cause", "next_step"), CAUSES.values(), ids=CAUSES)
def test_cause_and_next_step_are_named(status: Status, cause: str, next_step: str) -> None:
    text = str(judge(status))
    assert cause in text.partition(" Next: ")[0]
    assert next_step in text.partition(" Next: ")[2]


def test_end_and_silence_of_a_node_are_told_with_their_reasons() -> None:
    def ended(code: int, why: str = "") -> str:
        return str(judge_end(ExitNote(run="r", node="n", exit_code=code, why=why, at=940.0), 1000.0))

    assert "killed. It started 1 min ago" in ended(KILLED)
    assert "normally 1 min ago. Its training script had finished." in ended(0)
    assert "code 7. Reason: another model." in ended(7, "another model")
    assert "is running: it is stopped." in str(judge_silence("it is stopped"))
