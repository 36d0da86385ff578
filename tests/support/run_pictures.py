"""Create example statuses of runs with 8 and 128 nodes: without problems, and with different ones."""

from __future__ import annotations

import itertools
import math
import random
from dataclasses import replace

from adpsgd_node.core.encounters import Encounter
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.daemon.status.problem import NOT_FINITE
from adpsgd_node.ids import RELEASE, Address, NodeId, RunId
from adpsgd_node.wire.admin import MemberStatus, Status

__all__ = [
    "finished",
    "healthy",
    "history",
    "large",
    "large_ending",
    "large_hurt",
    "one_dead",
    "partitioned",
    "stalled",
]

TARGET = 256_000_000
TRAINED = 158_720_000
DEVICES = ("NVIDIA H200", "NVIDIA H200", "NVIDIA A100-SXM4-80GB", "NVIDIA L4")
SPEEDS = (4210.0, 4180.0, 1650.0, 610.0)
LOGGED = {"loss": 0.4212, "learning_rate": 0.0375, "eval/loss": 0.5127, "eval/top1": 0.7421, "eval/top5": 0.9216}
NAMES = tuple(f"{room}-{number}" for room in ("amber", "birch") for number in range(1, 5))


def healthy() -> Status:
    """Return a status in which all nodes train and exchange with each other."""
    members = tuple(_entry(index, name) for index, name in enumerate(NAMES))
    own = members[0].member
    return Status(
        self_member=own,
        run_id=RunId("resnet50"),
        version=RELEASE,
        insecure=False,
        algorithm="ad-psgd",
        topology="complete",
        codec="bf16",
        uptime_s=5400.0,
        step=9800,
        samples=members[0].samples,
        samples_per_s=SPEEDS[0],
        loss=0.4212,
        accuracy=math.nan,
        exchanges_initiated=9000,
        exchanges_responded=9100,
        consensus_distance=0.0021,
        steps_total=38_750,
        samples_total=TRAINED,
        samples_target=TARGET,
        progress=ScriptProgress(ProgressUnit.SAMPLES, TRAINED, TARGET),
        unsettled=0,
        members=members,
        http_address="127.0.0.1:8400",
        trainer_pid=4711,
        trainer_restarts=0,
        output="runs/resnet50/amber-1",
        encounters=_encounters(NAMES),
        logged=tuple(Logged(name, value, 9800) for name, value in LOGGED.items()),
        averaging=(
            "this node averages its model with another node every step, as --exchanges-per-step asks. This takes "
            "0.31 s. Per training step, this node sends 103 MB"
        ),
    )


def finished() -> Status:
    """Return a status in which the run has reached its target, and all nodes have its model."""
    status = healthy()
    members = tuple(
        replace(entry, member=replace(entry.member, phase=Phase.FINISHED), samples_per_s=0.0)
        for entry in status.members
    )
    own = members[0].member
    return replace(
        status,
        self_member=own,
        samples_per_s=0.0,
        samples_target=TRAINED,
        progress=ScriptProgress(ProgressUnit.SAMPLES, TRAINED, TRAINED),
        members=members,
        encounters=(),
        averaging="",
    )


def one_dead() -> Status:
    """Return a status in which one node was killed four minutes ago."""
    status = healthy()
    return replace(status, members=_silent(status, {"birch-3": 240.0}), encounters=_encounters(NAMES, {"birch-3"}))


def partitioned() -> Status:
    """Return a status in which the network between two rooms was cut half an hour ago."""
    status = healthy()
    since = {name: 1800.0 + 2 * index for index, name in enumerate(NAMES) if name.startswith("birch")}
    return replace(status, members=_silent(status, since), encounters=_encounters(NAMES, set(since)))


def stalled() -> Status:
    """Return a status in which the script of one node hangs, and another's loss is not finite."""
    status = healthy()
    hangs = "its script is stuck. It has made no step for 6 min: the process is stopped; `kill -CONT 812` resumes it"
    why = "the loss and parameters have been NaN or infinite since step 7120"
    diverged = f"{NOT_FINITE}. It reports: {why}"
    members = []
    for entry in status.members:
        report = entry.report
        assert report is not None
        if entry.member.name == "amber-3":
            entry = replace(
                entry, samples_per_s=0.0, report=replace(report, stalled=True, problem=hangs, problem_kind="stalled")
            )
        if entry.member.name == "birch-4":
            member = replace(entry.member, phase=Phase.POISONED)
            entry = replace(
                entry,
                member=member,
                samples_per_s=0.0,
                report=replace(report, loss=None, problem=diverged, problem_kind="not_finite"),
            )
        members.append(entry)
    return replace(status, members=tuple(members), encounters=_encounters(NAMES, {"birch-4"}))


def large() -> Status:
    """Return a status in which 128 nodes of about the same speed train."""
    chance, status = random.Random(2), healthy()
    members = []
    for index in range(128):
        entry = _entry(index % 8, f"node-{index}")
        speed, heard_s = chance.uniform(3800, 4300), chance.uniform(0, 8) if index else None
        member = replace(entry.member, address=Address(f"10.0.0.{index + 1}:7400"))
        members.append(replace(entry, member=member, samples_per_s=speed, heard_s=heard_s, neighbor=index > 0))
    own = members[0]
    return replace(status, self_member=own.member, members=tuple(members), encounters=(), output="runs/resnet50/node-0")


def large_hurt() -> Status:
    """Return a status in which a tenth of 128 nodes is ten times slower, and 12 have died one after the other."""
    status = large()
    members = (
        replace(entry, samples_per_s=(entry.samples_per_s or 0.0) / 10) if index % 10 == 7 else entry
        for index, entry in enumerate(status.members)
    )
    status = replace(status, members=tuple(members))
    return replace(status, members=_silent(status, {f"node-{10 * each + 3}": 90.0 * each for each in range(1, 13)}))


def large_ending() -> Status:
    """Return a status in which that run has reached its target: most nodes agree, and some have finished and left."""
    status = large_hurt()
    members = []
    for index, entry in enumerate(status.members):
        member = entry.member
        if member.live and index % 4 == 1:
            member = replace(member, phase=Phase.FINISHED, state=MemberState.LEFT)
        elif member.live:
            member = replace(member, phase=Phase.SETTLING if index in (7, 27) else Phase.AGREED)
        members.append(replace(entry, member=member, samples_per_s=0.0))
    own = members[0].member
    return replace(
        status,
        self_member=own,
        members=tuple(members),
        samples_per_s=0,
        samples_target=TRAINED,
        progress=ScriptProgress(ProgressUnit.SAMPLES, TRAINED, TRAINED),
        averaging="",
    )


def history() -> dict[str, object]:
    """Return the curves of such a run."""
    steps, chance = range(200), random.Random(1)
    return {
        "samples": [TRAINED * (step + 1) / len(steps) for step in steps],
        "loss": [(0.43 + 6.2 * math.exp(-step / 25)) * chance.uniform(0.97, 1.03) for step in steps],
        "consensus_distance": [(0.0021 + 0.03 * math.exp(-step / 18)) * chance.uniform(0.8, 1.2) for step in steps],
    }


def _entry(index: int, name: str) -> MemberStatus:
    member = Member(NodeId(name, 17), Address(f"10.0.0.{index + 1}:7400"), 2, MemberState.ALIVE, Phase.TRAINING)
    speed = SPEEDS[index % 4] * (1 + 0.01 * index)
    report = SelfReport(
        version="0.2.0", device=DEVICES[index % 4], loss=0.42 + 0.004 * index, checkpoint_age_s=40.0 + 31 * index
    )
    heard_s = None if index == 0 else 0.4 * index
    return MemberStatus(
        member, 5000, int(150 * speed), index > 0, samples_per_s=speed, heard_s=heard_s, gone_s=None, report=report
    )


def _silent(status: Status, since_s: dict[str, float]) -> tuple[MemberStatus, ...]:
    return tuple(
        replace(
            entry,
            member=replace(entry.member, state=MemberState.DEAD),
            neighbor=False,
            samples_per_s=0.0,
            heard_s=since_s[entry.member.name] + 9,
            gone_s=since_s[entry.member.name],
        )
        if entry.member.name in since_s
        else entry
        for entry in status.members
    )


def _encounters(names: tuple[str, ...], without: set[str] | None = None) -> tuple[Encounter, ...]:
    pairs = [pair for pair in itertools.combinations(names, 2) if not set(pair) & (without or set())]
    return tuple(Encounter(one, other, 0.3 + 0.9 * index) for index, (one, other) in enumerate(pairs))
