"""Find out what is wrong with a node, and list the problems of a run with what to do about each.

Metrics, status, status page and `explain` all show the findings of this module, so they cannot contradict each other.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.problem_advice import remedy
from adpsgd_node.telemetry.node_state import Problem
from adpsgd_node.telemetry.node_state import Problem as Kind
from adpsgd_node.text import duration, join_names
from adpsgd_node.wire.admin import Evidence, Finding, MemberStatus, Status

if TYPE_CHECKING:  # `adpsgd-node status` would take twice as long if it loaded the daemon
    from adpsgd_node.daemon.node import DaemonNode
    from adpsgd_node.daemon.status.exchange_watch import ExchangeWatch
    from adpsgd_node.daemon.status.hang_detector import HangDetector
    from adpsgd_node.net.credentials import Credentials

TOGETHER_S = 60.0
"""Members that died within this time probably have one cause, and are shown as one problem."""
MAX_ALIKE = 3
"""Most problems of one kind that are shown one by one; more are shown as one, so that they hide no other kind."""

NOT_TRAINING = frozenset({Problem.ENDING, Problem.SEEDS, Problem.NOT_FINITE, Problem.STALLED})
"""The problems that keep a node from training; the others only keep it from exchanging, or from saving its model."""
NOT_FINITE = "its loss or its parameters are not finite (NaN), so it does not average with other nodes"
ENOUGH_PINGS = 4
"""After so many pings that peers received without calling back, they probably cannot connect."""


@dataclass(frozen=True, slots=True)
class ProblemGroup:
    """One problem of some nodes."""

    nodes: tuple[str, ...]
    """Names of the nodes that have it."""
    what: str
    """The problem, as a sentence that is shown after their names."""
    remedy: str
    """What to do; empty if `what` says it."""


def problems(status: Status) -> tuple[ProblemGroup, ...]:
    """Return the problems of the asked node first, then those of other members, then the members that are gone."""
    own = status.self_member.name
    return (
        *(ProblemGroup((own,), _sentence(str(finding)), _sentence(finding.remedy)) for finding in status.findings),
        *_of_members([entry for entry in status.members if entry.member.name != own]),
        *quarantine(status),
        *_of_silent(status),
    )


def _of_members(members: Sequence[MemberStatus]) -> Iterator[ProblemGroup]:
    """Return the problems of other members. Of many with one kind, the first one stands for all."""
    kinds: dict[str, list[ProblemGroup]] = {}
    for entry in members:
        for kind, problem in _of_member(entry):
            kinds.setdefault(kind, []).append(problem)
    for alike in kinds.values():
        if len(alike) <= MAX_ALIKE:
            yield from alike
        else:
            names, first = tuple(problem.nodes[0] for problem in alike), alike[0]
            yield ProblemGroup(names, f"They have the same kind of problem. {names[0]}: {first.what}", first.remedy)


def _of_member(entry: MemberStatus) -> Iterator[tuple[str, ProblemGroup]]:
    """Return the problems that another member has reported, or that its state shows, each after its kind."""
    member, name = entry.member, entry.member.name
    if member.failed:
        to_do = f"Read its log, fix the cause and restart {name}; it continues from the other nodes' model."
        yield "failed", ProblemGroup((name,), "Its script failed, so it has left the run.", to_do)
    if not member.live:
        return
    report = entry.report or SelfReport()
    what, kind = report.problem, report.problem_kind
    if not what and member.phase is Phase.POISONED:  # known from other nodes
        what, kind = NOT_FINITE, Kind.NOT_FINITE
    if what:
        yield kind or what, ProblemGroup((name,), _sentence(what), _sentence(remedy(kind, name)))


def quarantine(status: Status) -> Iterator[ProblemGroup]:
    """Return the members with which the asked node has paused exchanges, as one problem."""
    why = {entry.member.name: entry.quarantine for entry in status.members if entry.member.live and entry.quarantine}
    if why:
        own, names = status.self_member.name, tuple(why)
        yield ProblemGroup(
            names,
            f"{own} has paused averaging with {join_names([f'{name}: {reason}' for name, reason in why.items()])}.",
            f"Averaging resumes automatically. If this happens again and again, run `adpsgd-node explain` on "
            f"{join_names(names)}; if most nodes are listed, the fault is more likely in {own}.",
        )


def _of_silent(status: Status) -> Iterator[ProblemGroup]:
    """Return the members that no longer answer. Those that fell silent together, probably cut off, are one problem."""
    dead = [entry for entry in status.members if entry.member.state is MemberState.DEAD]
    dead.sort(key=lambda entry: entry.gone_s or 0.0)
    groups: list[list[MemberStatus]] = []
    for entry in dead:
        if not groups or (entry.gone_s or 0.0) - (groups[-1][-1].gone_s or 0.0) > TOGETHER_S:
            groups.append([])
        groups[-1].append(entry)
    if len(groups) <= MAX_ALIKE:
        yield from (_silence(group, status) for group in groups)
        return
    silences_s = [entry.silent_s or 0 for entry in dead]
    yield ProblemGroup(
        tuple(entry.member.name for entry in dead),
        f"No answer for {duration(min(silences_s))} to {duration(max(silences_s))}.",
        f"Restart those that have ended; check the network between {status.self_member.name} and those that still run.",
    )


def _silence(group: Sequence[MemberStatus], status: Status) -> ProblemGroup:
    """Return the problem of members that stopped answering at about the same time."""
    names = sorted(entry.member.name for entry in group)
    own = status.self_member.name
    what = f"No answer for {duration(min(entry.silent_s or 0 for entry in group))}."
    if len(names) == 1:
        to_do = (
            f"The other nodes keep training. If {names[0]} is still running, check the network between it and {own}; "
            "if not, restart it with the same options: it continues from the other nodes' model."
        )
    else:
        to_do = (
            f"They stopped answering together: check the network between them and {own}. Both sides keep training and "
            "reconnect automatically."
        )
    return ProblemGroup(tuple(names), what, to_do)


def _sentence(text: str) -> str:
    """Return a text with a capital letter and a final period; an empty one stays empty."""
    text = text[:1].upper() + text[1:]
    return text if text.endswith((".", "…")) or not text else f"{text}."


def findings(
    node: DaemonNode,
    own: Member,
    hang_detector: HangDetector,
    exchanges: ExchangeWatch,
    credentials: Credentials,
    facts: Evidence,
    uptime_s: float,
    found: Mapping[Problem, str],
) -> Iterator[Finding]:
    """Return all that is wrong with a node, the most serious first.

    own: the node's record as a member. found: the problems that other parts of the node have found, by their kind.
    """
    if facts.ending:
        yield _finding(Problem.ENDING, f"it is shutting down: {facts.ending}")
    if node.phase is Phase.JOINING and facts.disbelief:
        what, why = "the run does not accept its key or certificate", f"Connecting failed: {facts.disbelief}"
        yield Finding(Problem.SEEDS, what, why, remedy(Problem.CREDENTIALS))
    elif node.phase is Phase.JOINING and facts.shut_out:
        tried = f"It has been trying for {duration(uptime_s)}: {facts.shut_out}"
        yield _finding(Problem.SEEDS, "no node in --seeds has accepted it", tried)
    if node.training.poison:
        yield _finding(Problem.NOT_FINITE, NOT_FINITE, f"It reports: {node.training.poison}")
    if hang_detector.stalled:
        why = f": {facts.hang}" if facts.hang else ""
        silence = f"It has made no step for {duration(facts.step_age_s)}{why}"
        yield _finding(Problem.STALLED, "its script is stuck", silence)
    if facts.unanswered_pings >= ENOUGH_PINGS and not own.outbound_only:
        what = f"other nodes get no connection to {own.address}, its advertised address"
        pings = f"They received its last {facts.unanswered_pings} pings but could not call back"
        yield _finding(Problem.UNREACHABLE, what, pings)
    if facts.refused_by:
        what = f"{join_names(facts.refused_by)} will not average with it"
        yield _finding(
            Problem.REFUSED, what, "The parameters it sent were NaN or infinite, or far larger than expected"
        )
    left_s = facts.certificate_left_s
    expires = f"expires in {duration(left_s)}" if left_s > 0 else "has expired"
    messages = {  # these say themselves what to do
        Problem.LOSS: found.get(Problem.LOSS),
        Problem.TOPOLOGY: found.get(Problem.TOPOLOGY),
        Problem.EXCHANGES: exchanges.problem,
        Problem.STORAGE: node.checkpointing.problem,
        Problem.CREDENTIALS: credentials.problem,
        Problem.CERTIFICATE: "" if math.isnan(left_s) else f"its certificate {expires}, and its connections then fail",
        Problem.SLOWED: exchanges.slowdown,
        **found,
    }
    yield from (_finding(kind, message) for kind, message in messages.items() if message)


def _finding(kind: Problem, what: str, evidence: str = "") -> Finding:
    """Return a finding with the usual remedy of its kind."""
    return Finding(kind, what, evidence, remedy(kind))
