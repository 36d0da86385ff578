"""List the problems of a run, as one node sees them, and what to do about each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.problem_advice import remedy
from adpsgd_node.daemon.status.finding import NOT_FINITE
from adpsgd_node.telemetry.node_state import Problem as Kind
from adpsgd_node.text import duration, join_names
from adpsgd_node.wire.admin import MemberStatus, Status

TOGETHER_S = 60.0
"""Members that died within this time probably have one cause, and are shown as one problem."""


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
        *(problem for entry in status.members if entry.member.name != own for problem in _of_member(entry)),
        *quarantine(status),
        *_of_silent(status),
    )


def _of_member(entry: MemberStatus) -> Iterator[ProblemGroup]:
    """Return the problems that another member has reported, or that its state shows."""
    member, name = entry.member, entry.member.name
    if member.failed:
        yield ProblemGroup(
            (name,),
            "Its script failed, so it has left the run.",
            f"Read its log, fix the cause and restart {name}; it continues from the other nodes' model.",
        )
    if not member.live:
        return
    report = entry.report or SelfReport()
    if report.problem:
        yield ProblemGroup((name,), _sentence(report.problem), _sentence(remedy(report.problem_kind, name)))
    elif member.phase is Phase.POISONED:  # known from other nodes
        yield ProblemGroup((name,), _sentence(NOT_FINITE), _sentence(remedy(Kind.NOT_FINITE, name)))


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
    group: list[MemberStatus] = []
    for entry in dead:
        if group and (entry.gone_s or 0.0) - (group[-1].gone_s or 0.0) > TOGETHER_S:
            yield _silence(group, status)
            group = []
        group.append(entry)
    if group:
        yield _silence(group, status)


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
