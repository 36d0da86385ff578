"""Define the events that the membership state machine processes."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import JoinResponse, Packet
from adpsgd_node.ids import Address


@dataclass(frozen=True, slots=True)
class PacketReceived:
    packet: Packet


@dataclass(frozen=True, slots=True)
class JoinAnswered:
    """The seed asked by `AskToJoin` has answered."""

    seed: Address
    response: JoinResponse


@dataclass(frozen=True, slots=True)
class JoinFailed:
    """The seed asked by `AskToJoin` could not be reached, or its answer could not be read."""

    seed: Address
    reason: str


@dataclass(frozen=True, slots=True)
class SeedsResolved:
    """The answer to `ResolveSeeds`: the current addresses of the seeds."""

    addresses: tuple[Address, ...]
    """Addresses of all seeds, including those given as addresses; at most `MAX_SEEDS`."""
    unresolved: tuple[str, ...] = ()
    """The seeds that have not led to an address so far, each with the reason."""


@dataclass(frozen=True, slots=True)
class PhaseChanged:
    """This node's phase has changed. All members are told."""

    phase: Phase
    compared: bytes = b""
    """See `Member.compared`."""


@dataclass(frozen=True, slots=True)
class EndVoted:
    """This node's script asks to end the run, or no longer does. All members are told."""

    vote: int
    """See `Member.votes_end`."""


@dataclass(frozen=True, slots=True)
class Advanced:
    """This node's progress so far."""

    steps: int
    """All steps of this boot, not only those since the last event."""
    samples: int
    """All samples of this boot."""
    extra: int = 0
    exchanges: int = 0
    """As in `ProgressEntry`."""


@dataclass(frozen=True, slots=True)
class Reported:
    """What this node reports about itself to people. Every packet carries it."""

    report: SelfReport


@dataclass(frozen=True, slots=True)
class LoopLagged:
    """A timer of this process fired late. So it reads answers late too, and must not suspect others of silence."""

    seconds: float


@dataclass(frozen=True, slots=True)
class PacketDelivered:
    """A packet of this node has arrived. If that took long, the network or the receiver is busy."""

    seconds: float
    """Time until the receiver had read it and confirmed that."""


@dataclass(frozen=True, slots=True)
class Leave:
    """This node leaves on purpose: tell the others, and then do nothing more."""

    failed: bool = False
    """Whether it leaves because its script failed for good."""


Event = (
    PacketReceived
    | JoinAnswered
    | JoinFailed
    | PhaseChanged
    | EndVoted
    | Advanced
    | Reported
    | LoopLagged
    | PacketDelivered
    | SeedsResolved
    | Leave
)
