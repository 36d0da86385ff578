"""Create an example status with a different value in every field."""

from __future__ import annotations

from adpsgd_node.core.encounters import Encounter
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.ids import RELEASE, Address, NodeId, RunId
from adpsgd_node.wire.admin import Evidence, Finding, MemberStatus, Status, Worth

__all__ = ["example_evidence", "example_status"]


def example_status(name: str = "node-0", run: str = "demo") -> Status:
    own = Member(NodeId(name, 17), Address("127.0.0.1:7400"), 2, MemberState.ALIVE, Phase.TRAINING)
    peer = Member(NodeId("node-9", 18), Address("127.0.0.1:7401"), 1, MemberState.SUSPECT, Phase.SETTLING)
    report = SelfReport(
        version="0.2.0",
        device="NVIDIA H200",
        loss=0.5,
        checkpoint_age_s=12.5,
        problem="disk is full",
        problem_kind="storage",
        stalled=True,
        busy="validation",
        exchanged_with=name,
        exchanged_age_s=0.25,
    )
    heard = MemberStatus(peer, 90, 2880, True, "norm jump", samples_per_s=790.0, heard_s=1.5, gone_s=0.5, report=report)
    return Status(
        self_member=own,
        run_id=RunId(run),
        version=RELEASE,
        insecure=True,
        algorithm="ad-psgd",
        topology="ring",
        codec="bf16",
        uptime_s=12.5,
        step=100,
        samples=3200,
        samples_per_s=812.5,
        loss=0.25,
        accuracy=0.75,
        exchanges_initiated=90,
        exchanges_responded=80,
        consensus_distance=0.001,
        steps_total=200,
        samples_total=6400,
        samples_target=12800,
        unsettled=1,
        members=(MemberStatus(own, 100, 3200, False), heard),
        http_address="127.0.0.1:8400",
        trainer_pid=4711,
        trainer_restarts=1,
        output="/somewhere/out",
        checkpoint="/somewhere/out/checkpoints/000004",
        checkpoint_age_s=31.5,
        stalled=True,
        busy="validation",
        credentials="run's key 0123abcd",
        kernels="compiled",
        encounters=(Encounter(name, "node-9", 0.25),),
        evidence=example_evidence(),
        logged=(Logged("loss", 0.25, 99), Logged("eval/loss", 0.5, 90)),
        averaging="this node averages its model with another node every 14 steps",
        script="train.py",
        progress=ScriptProgress(ProgressUnit.EPOCHS, 8.5, 20.0),
        epochs_done=8.5,
        epochs_target=20.0,
        learning_rate=0.001,
        sent_bytes=3_000_000,
        sent_bytes_per_s=250_000.0,
        findings=(Finding("storage", "clock stands still", "It shows 1970", "wind it up"), Finding("slowed", "late")),
        worth=Worth(gain=1.75, speed_up=1.5, fraction=0.5, clock_speed_up=1.25),
    )


def example_evidence() -> Evidence:
    return Evidence(
        ending="its disk is gone",
        shut_out="127.0.0.1:7402: Connection refused",
        disbelief="127.0.0.1:7403: the other node has another run's key",
        script_pid=4710,
        script_age_s=11.5,
        script_end="exited with status 1",
        step_age_s=0.5,
        hang="it is stopped",
        steps_wait=True,
        waits_for="node-9: node-9 has the model, but is leaving the run",
        unanswered_pings=3,
        refused_by=("node-9",),
        averages=True,
        exchange_age_s=0.75,
        certificate_left_s=3600.0,
        processors=0.25,
        auto=True,
        unreached=("n9 at 10.0.0.9:7400",),
        summary=("  model:   net (Sequential), trained by optimizer (SGD)",),
        training=2,
    )
