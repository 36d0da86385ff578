"""Explain from its status what a node does: its most serious problem, or else what it does or waits for.

Each rule, such as `_leaves`, checks for one state, and returns the explanation of that state, or None if the node is in
another one. The first rule that applies decides.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.run_state import falls_short
from adpsgd_node.daemon.control.node_files import KILLED, ExitNote
from adpsgd_node.daemon.status.problem import NOT_TRAINING, quarantine
from adpsgd_node.settings.address import is_loopback, split_address
from adpsgd_node.settings.setting import choice
from adpsgd_node.text import duration, join_names, printable
from adpsgd_node.wire.admin import Status

LONG_STEP_S = 10.0
"""A step that waits for other nodes is reported after this time."""


def judge(status: Status) -> str:
    """Return the verdict of the first rule that applies."""
    return next(verdict for rule in RULES if (verdict := rule(status)) is not None)


def explanation_of(status: Status) -> str:
    """Return what `explain` prints of a running node: one line, and below it what `--auto` has understood."""
    training = f", in its script's training {status.evidence.training}," * bool(status.evidence.training)
    lines = f"{status.self_member.name} of run {status.run_id}{training} {judge(status)}", *status.evidence.summary
    return "\n".join(map(printable, lines))


def judge_end(words: ExitNote, now: float) -> str:
    """Explain how a node ended that no longer runs. `now`: seconds since the epoch."""
    ago = f"{duration(max(0.0, now - words.at))} ago"
    if words.exit_code == KILLED:
        return _told(
            "is not running: it was killed",
            f"It started {ago}. SIGKILL leaves no message; the kernel sends it when memory runs out",
            "check `journalctl -k` or your scheduler for an out-of-memory kill",
        )
    if not words.failed:
        return _told(
            f"is not running: it ended normally {ago}",
            f"Reason: {words.why}" if words.why else "Its training script had finished",
            "",
        )
    state = f"is not running: it ended {ago} with exit code {words.exit_code}"
    if not words.why:
        todo = "run `adpsgd-node logs`, and fix the error that the script printed last"
        return _told(state, "The training script exited with this code", todo)
    todo = "`adpsgd-node doctor` with the node's options checks them before the next start"
    return _told(state, f"Reason: {words.why}", "" if words.names_command else todo)


def judge_silence(why: str) -> str:
    """Explain a node whose process runs here but does not answer. `why`: the state of its process, and what to do."""
    return _told(
        "does not answer",
        f"Its daemon is running: {why}",
        "follow this advice; if that does not help, kill the daemon and start the node again",
    )


def _has_a_problem(status: Status) -> str | None:
    """Explain a node by the most serious problem that it has found; None if it has none."""
    if not status.findings:
        return None
    finding, phase = status.findings[0], status.self_member.phase
    doing = "trains" if phase is Phase.TRAINING else f"is {choice(phase)}"
    state = "is not training" if finding.kind in NOT_TRAINING else f"{doing}, with a problem"
    return _told(
        f"{state}: {finding.what}", ". ".join(filter(None, (finding.evidence, _tried(status)))), finding.remedy
    )


def _cannot_reach_others(status: Status) -> str | None:
    """Explain a node that other members have never answered; None if all have."""
    if not status.evidence.unreached:
        return None
    return _told(
        "cannot connect to all other nodes",
        _tried(status),
        "open the port of each such node, or start that node with the address that leads to it in --advertise",
    )


def _tried(status: Status) -> str:
    """Return where this node has called the members that have never answered; empty if all have."""
    unreached = status.evidence.unreached
    return f"It has never had an answer from {', '.join(unreached)}" if unreached else ""


def _leaves(status: Status) -> str | None:
    """Explain a node that is leaving the run; None if it is not."""
    if status.self_member.phase is not Phase.DRAINING:
        return None
    evidence = "It finishes open exchanges, averages once more with a peer, and writes a checkpoint"
    return _told("is leaving the run, as requested", evidence, "nothing; to train on, start the node again")


def _joins(status: Status) -> str | None:
    """Explain a node that has not joined the run yet; None if it has."""
    if status.self_member.phase is not Phase.JOINING:
        return None
    evidence = f"It has been asking the nodes in --seeds for {duration(status.uptime_s)}"
    return _told(
        "is not training yet: it is joining the run", evidence, "wait a moment, then run `adpsgd-node explain` again"
    )


def _has_no_script(status: Status) -> str | None:
    """Explain a node to which no script is attached; None if one is, or none should be."""
    if status.trainer_pid or status.self_member.phase not in (Phase.IDLE, Phase.TRAINING):
        return None
    evidence = status.evidence
    before = f"; the previous script process {evidence.script_end}" if evidence.script_end else ""
    if evidence.script_pid:
        running = f"Process {evidence.script_pid} has been running for {duration(evidence.script_age_s)}{before}"
        if evidence.auto:
            todo = "wait if it is still loading: it joins the run when it begins to train"
            return _told("is not training: its script has not begun to train", running, todo)
        return _told(
            "is not training: its script has not called adpsgd_node.join()",
            running,
            "wait if it is still loading; otherwise start the node with --auto, or call adpsgd_node.join(model, "
            "optimizer) before the training loop",
        )
    if evidence.script_end:
        return _told(
            "is not training: its script has ended",
            f"It {evidence.script_end}, after {status.trainer_restarts} restarts",
            "read the script's last lines in this node's log; the node restarts a failed script up to --max-restarts "
            "times",
        )
    return _told("is not training yet: its training script has not started", "", "wait a moment")


def _is_initializing(status: Status) -> str | None:
    """Explain a node that is getting its first parameters; None if it is not."""
    if status.self_member.phase is not Phase.INITIALIZING:
        return None
    finding = "is not training yet: it is loading the run's model"
    if waits_for := status.evidence.waits_for:
        whom = waits_for.partition(":")[0]
        return _told(finding, f"It is waiting for {waits_for}", f"if this takes long, read the log of {whom}")
    return _told(finding, "The model comes from a peer or a checkpoint", "wait; `adpsgd-node logs` shows the progress")


def _takes_no_step(status: Status) -> str | None:
    """Explain a node whose script has joined but should not be making steps at present; None for any other."""
    evidence = status.evidence
    if status.self_member.phase is not Phase.TRAINING or not math.isnan(evidence.step_age_s) or not evidence.script_pid:
        return None
    return _told(
        "is not training: its script has joined but takes no optimizer steps",
        f"Either --algorithm {status.algorithm} is waiting for other nodes, or the script has called detach()",
        "start the missing nodes, or check the script's output",
    )


def _waits_for_others(status: Status) -> str | None:
    """Explain a node whose next step waits long for other nodes; None if it does not."""
    evidence = status.evidence
    if not evidence.steps_wait or not evidence.step_age_s > LONG_STEP_S:  # also true for NaN
        return None
    ill = [member.name for member in _others(status) if member.state is not MemberState.ALIVE]
    return _told(
        f"is waiting for other nodes: --algorithm {status.algorithm} needs all of them for each step",
        f"Its last step was {duration(evidence.step_age_s)} ago"
        + (f"; not answering: {join_names(ill)}" if ill else ""),
        "run `adpsgd-node explain` on the slowest node, or start all nodes with --algorithm ad-psgd, which does not "
        "wait",
    )


def _has_quarantined_others(status: Status) -> str | None:
    """Explain a node that has paused exchanges with others; None if it has not."""
    own = f"{status.self_member.name} "
    return next((_told(problem.what.removeprefix(own), "", problem.remedy) for problem in quarantine(status)), None)


def _is_alone(status: Status) -> str | None:
    """Explain a node that trains without any other live node; None if there is one, or it does not train."""
    if status.self_member.phase is not Phase.TRAINING or _others(status):
        return None
    own = status.self_member
    gone = [entry.member for entry in status.members if entry.member.id != own.id]
    if gone:
        evidence = "Gone: " + join_names([f"{member.name} at {member.address} ({_state(member)})" for member in gone])
        return _told("trains alone: the other nodes are gone", evidence, "check those machines and restart them")
    alone = is_loopback(split_address(own.address)[0])
    more = ", or do nothing if one node is what you want"
    if alone:
        join = f"to add a node on this machine, start it with --seeds {own.address} and another --name"
        todo = f"{join}; for other machines, restart this node with --invite{more}"
    else:
        by_token = status.credentials.startswith("run's key")
        how = "the command that `adpsgd-node invite` prints" if by_token else f"--seeds {own.address}"
        todo = f"start a node on another machine with {how}{more}"
    return _told(
        "trains alone: no other node has joined",
        f"It has been running for {duration(status.uptime_s)}",
        todo,
    )


def _finishes(status: Status) -> str | None:
    """Explain a node that has made its last step; None if it has not."""
    short = falls_short(status.samples_total, status.samples_target, 0)
    match status.self_member.phase:
        case Phase.FINISHED if not math.isnan(status.evidence.step_age_s):
            return _told(
                "has the run's model, but its script has not reached the end of its training loop",
                f"The model is in {status.output}",
                "wait; if the script hangs, stop this node and start it again",
            )
        case Phase.FINISHED if short:
            return _told(
                "has finished before the run's target",
                f"The model at {status.progress} is in {status.output}",
                "start the nodes again if the run should continue",
            )
        case Phase.FINISHED:
            return _told("has finished", f"The run's model is in {status.output}", "nothing")
        case Phase.SETTLING | Phase.AGREED:
            training = [member.name for member in _others(status) if member.phase is Phase.TRAINING]
            evidence = f"Still training: {join_names(training)}" if training else "All nodes have stopped training"
            why = "has left its training loop" if short else "has reached the run's target"
            return _told(f"{why} and is agreeing on the final model with the others", evidence, "wait")
    return None


def _is_busy(status: Status) -> str | None:
    """Explain a node whose script reports other work than steps; None if it reports none."""
    if not status.busy:
        return None
    return _told(f"is paused: its script reports {status.busy}", "No steps are expected meanwhile", "wait")


def _is_well(status: Status) -> str:
    """Explain a node that trains as it should: its speed, and its last exchange."""
    evidence = status.evidence
    loss = f", loss {status.loss:.4g}" if math.isfinite(status.loss) else ""
    facts = [f"Step {status.step} of this node, {status.samples_per_s:.4g} {status.progress.counted}/s{loss}"]
    if math.isfinite(evidence.exchange_age_s):
        facts.append(f"models were last averaged {duration(evidence.exchange_age_s)} ago")
    if math.isfinite(status.consensus_distance):
        facts.append(f"they differed by {status.consensus_distance:.3g} before that")
    if slowest := _slowest(status):
        facts.append(slowest)
    finding = "trains"
    if evidence.averages:
        met = math.isfinite(evidence.exchange_age_s)
        finding += " and exchanges" if met else ", but has not exchanged with another node yet"
    if status.samples_target:
        return _told(finding, "; ".join(facts), "nothing")
    facts.append("the run has no target, so it ends when its scripts do")
    return _told(finding, "; ".join(facts), "nothing; `adpsgd-node set --samples N` sets a target")


def _slowest(status: Status) -> str:
    """Return the slowest node's name and speed if another one trains twice as fast; else an empty text."""
    paces = [
        (entry.samples_per_s, entry.member.name)
        for entry in status.members
        if entry.member.live and entry.samples_per_s
    ]
    if not paces or max(paces)[0] < 2 * min(paces)[0]:
        return ""
    (least, slow), (most, fast) = min(paces), max(paces)
    slow = "this node" if slow == status.self_member.name else slow
    return f"the slowest node is {slow}, with {least:.4g} {status.progress.counted}/s; {fast} makes {most:.4g}"


RULES: tuple[Callable[[Status], str | None], ...] = (
    _has_a_problem,
    _leaves,
    _joins,
    _cannot_reach_others,
    _has_no_script,
    _is_initializing,
    _takes_no_step,
    _waits_for_others,
    _has_quarantined_others,
    _finishes,
    _is_busy,
    _is_alone,
    _is_well,
)
"""In order of precedence; the last one always applies."""


def _others(status: Status) -> list[Member]:
    """Return the live members except the node itself."""
    own = status.self_member.id
    return [entry.member for entry in status.members if entry.member.live and entry.member.id != own]


def _state(member: Member) -> str:
    """Return in one word what has become of a member."""
    return "failed" if member.failed else choice(member.state)


def _told(state: str, evidence: str, next_step: str) -> str:
    """Return an explanation. `state` follows the node's name; empty texts are left out."""
    texts = (state, evidence, next_step and f"Next: {next_step}")
    return " ".join(text if text.endswith((".", "!", "?")) else f"{text}." for text in texts if text)
