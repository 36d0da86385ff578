"""Define the part of a node's status that explains why it does not train or exchange."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong with a node."""

    kind: str
    """A `telemetry.node_state.Problem`, or one that only later versions know; empty: sent by an earlier version."""
    what: str
    """The problem, as a clause in which the node is "it"."""
    evidence: str = ""
    """The facts behind it, as a sentence; empty if `what` says all."""
    remedy: str = ""
    """What to do; empty if the other texts say it."""

    def __str__(self) -> str:
        return f"{self.what}. {self.evidence}" if self.evidence else self.what


def finding_of_earlier_version(problem: str) -> tuple[Finding, ...]:
    """Return the problem of a node whose version reports it as one text; empty if it has none."""
    return (Finding("", problem),) if problem else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """Facts about one node. Empty, 0 or NaN: not the case, or unknown."""

    ending: str = ""
    """Why the node is about to end."""
    shut_out: str = ""
    """Why each of the node's seeds did not let it join."""
    disbelief: str = ""
    """The last seed whose key or certificate does not fit this node's, and why."""
    script_pid: int = 0
    """Process id of the training script, whether or not it has joined."""
    script_age_s: float = math.nan
    """Seconds since the script was started."""
    script_end: str = ""
    """How the last script ended."""
    step_age_s: float = math.nan
    """Seconds since the script's last step; NaN: it is not supposed to make steps now."""
    hang: str = ""
    """What the operating system reports about a script that hangs."""
    steps_wait: bool = False
    """Whether the algorithm makes each step wait for other nodes."""
    waits_for: str = ""
    """The node whose model it waits for before its first step, and why."""
    unanswered_pings: int = 0
    """Pings that peers have received from this node since a peer last called it."""
    refused_by: tuple[str, ...] = ()
    """Names of members that refuse what this node sends."""
    averages: bool = True
    """Whether the algorithm averages models during training."""
    exchange_age_s: float = math.nan
    """Seconds since this node last averaged its model with a peer's."""
    certificate_left_s: float = math.nan
    """Seconds until the node's certificate expires; NaN unless its renewal is overdue."""
    processors: float = 0.0
    """Number of processors that exchanges may use while the trainer needs the others; 0: any number."""
    auto: bool = False
    """Whether the node runs with `--auto`, so that advice must fit a script that does not call `join`."""
    unreached: tuple[str, ...] = ()
    """Each live member that has never answered this node, with the addresses that were tried."""


NOTHING_KNOWN = Evidence()
"""The evidence of a node that runs an earlier version, which sends none."""
