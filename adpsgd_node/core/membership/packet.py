"""Define the messages between members: one-way packets, and the request and response of a join."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import NOTHING_KNOWN, RunState
from adpsgd_node.ids import PROTOCOL_VERSION, RELEASE, Address, NodeId, RunId


@dataclass(frozen=True, slots=True)
class Ping:
    sequence: int
    target: NodeId

    def __str__(self) -> str:
        return f"ping {self.sequence} for {self.target}"


@dataclass(frozen=True, slots=True)
class Ack:
    sequence: int

    def __str__(self) -> str:
        return f"ack {self.sequence}"


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks the receiver to ping `target` and to pass its ack back under `sequence`."""

    sequence: int
    target: NodeId
    target_address: Address

    def __str__(self) -> str:
        return f"ping-request {self.sequence} for {self.target}@{self.target_address}"


Body = Ping | Ack | PingRequest


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """A one-way message. Without a body it carries only gossip."""

    protocol: int
    run_id: RunId
    source: Member
    updates: tuple[Member, ...] = ()
    progress: tuple[ProgressEntry, ...] = ()
    body: Body | None = None
    run: RunState = NOTHING_KNOWN
    report: SelfReport | None = None
    """The source's report about itself."""
    call_back: bool = False
    """For a ping: the ack must come by a call, and not with the response. That shows whether peers can connect."""

    @property
    def version(self) -> str:
        """Release of the source; empty: it has stated none."""
        return self.report.version if self.report else ""

    def __str__(self) -> str:
        parts = [f"{self.body or 'gossip'} from {self.source}"]
        if self.updates:
            parts.append("news: " + ", ".join(map(str, self.updates)))
        if self.progress:
            parts.append("progress: " + ", ".join(map(str, self.progress)))
        return "; ".join(parts)


class RefusalReason(enum.IntEnum):
    """Why a node is not admitted. The numbers are those of the published schema."""

    RUN = 1
    PROTOCOL = 2
    NAME_IN_USE = 3
    FULL = 4
    SCHEMA = 5


@dataclass(frozen=True, slots=True)
class Refusal:
    reason: RefusalReason
    detail: str
    """Says what was expected, what was received, and how to fix it."""

    def __str__(self) -> str:
        return f"{self.reason.name.lower()}: {self.detail}"


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    protocol: int
    run_id: RunId
    source: Member
    progress: tuple[ProgressEntry, ...] = ()
    members: tuple[Member, ...] = ()
    """All members that the asking node knows, without itself; empty until it has joined."""
    run: RunState = NOTHING_KNOWN
    version: str = RELEASE
    """Release of the asking node; empty: it has stated none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResponse:
    refusal: Refusal | None
    """None if the join is accepted."""
    source: Member
    members: tuple[Member, ...] = ()
    """All members that the answering node knows, without itself. For NAME_IN_USE only the member that has the name."""
    progress: tuple[ProgressEntry, ...] = ()
    run: RunState = NOTHING_KNOWN
    protocol: int = PROTOCOL_VERSION
    version: str = RELEASE
    """Protocol and release of the answering node; 0 and empty: it has stated none."""

    def __str__(self) -> str:
        if self.refusal is not None:
            return f"refused, {self.refusal}"
        return f"accepted by {self.source}" + "".join(f", {member}" for member in self.members)
