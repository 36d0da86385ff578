"""Define the inputs and outputs of the membership state machine.

*Events* go in: they tell the machine what has happened. *Effects* come out: they report a change to the machine's
driver, or ask the driver to do something, such as sending a packet.
"""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, Phase
from adpsgd_node.core.membership.packet import JoinResponse, Packet, Refusal, RefusalReason
from adpsgd_node.ids import Address, NodeId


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
class ReachChanged:
    """Other nodes can no longer connect to this one, or they can again. All members are told."""

    outbound_only: bool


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
    | ReachChanged
    | Advanced
    | Reported
    | LoopLagged
    | PacketDelivered
    | SeedsResolved
    | Leave
)


@dataclass(frozen=True, slots=True)
class SendPacket:
    """Send `packet` once, without waiting. A failure need not be reported."""

    address: Address
    packet: Packet
    to: NodeId
    """The node that the packet is for."""

    def __str__(self) -> str:
        return f"send to {self.address}: {self.packet}"


@dataclass(frozen=True, slots=True)
class AskToJoin:
    """Call Join on `seed` with `Swim.join_request()`; report `JoinAnswered` or `JoinFailed`.

    A node that has joined asks members in the same way, to compare member lists.
    """

    seed: Address

    def __str__(self) -> str:
        return f"ask {self.seed} to join"


@dataclass(frozen=True, slots=True)
class ResolveSeeds:
    """Look up the seeds that are given by name, unless this is in progress; report `SeedsResolved`."""

    def __str__(self) -> str:
        return "resolve the seeds"


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """Another node is new, or its state has changed. If it was restarted, `before.id != member.id`."""

    member: Member
    before: Member | None
    """None if the name was not known before."""

    def __str__(self) -> str:
        return f"member {self.member} (before: {self.before or 'unknown'})"


@dataclass(frozen=True, slots=True)
class Joined:
    """This node has joined the run. Happens once."""

    seed: Address | None
    """The seed that admitted this node; None if there is no other node to ask."""

    def __str__(self) -> str:
        return f"joined through {self.seed}" if self.seed else "joined alone"


@dataclass(frozen=True, slots=True)
class JoinRefused:
    """A seed refuses this node, which has not joined yet. It keeps asking until the driver gives up."""

    refusal: Refusal
    seed: Address

    def __str__(self) -> str:
        return f"refused by {self.seed}, {self.refusal}"


@dataclass(frozen=True, slots=True)
class NameInUse:
    """A seed says that another node has this node's name. This node keeps asking, as the other may be found dead."""

    detail: str
    seed: Address
    holder: Member | None
    """The node that has the name, as the seed knows it."""

    def __str__(self) -> str:
        return f"name in use, says {self.seed}: {self.detail}"


@dataclass(frozen=True, slots=True)
class NameConflict:
    """Another node uses this node's name: call its address, check whether it is alive, and decide which one yields.

    Repeated while the conflict lasts, at most once in `reconnect_interval_s`. If the other node has this node's own
    address and a larger boot, it is an earlier process of this node whose boot number was ahead. Only a larger boot
    number solves that.
    """

    other: Member

    def __str__(self) -> str:
        return f"name conflict with {self.other}"


@dataclass(frozen=True, slots=True)
class Refuted:
    """Others believed that this node was suspect, dead or gone. It has raised its incarnation to correct that."""

    claim: Member
    incarnation: int

    def __str__(self) -> str:
        return f"refuted {self.claim} with incarnation {self.incarnation}"


@dataclass(frozen=True, slots=True)
class Rejected:
    """A packet of another run or protocol version was dropped, or a seed that was asked again refused.

    State is unchanged.
    """

    reason: RefusalReason
    source: Member
    detail: str

    def __str__(self) -> str:
        return f"rejected {self.source}, {self.reason.name.lower()}: {self.detail}"


@dataclass(frozen=True, slots=True)
class Waiting:
    """No seed has admitted this node yet."""

    why: str
    """The result of asking each seed."""
    again_s: float

    def __str__(self) -> str:
        return f"waiting: no seed lets this node in ({self.why}); asking again in {self.again_s:.1f} s"


Effect = (
    SendPacket
    | AskToJoin
    | MemberChanged
    | Joined
    | JoinRefused
    | NameInUse
    | NameConflict
    | Refuted
    | Rejected
    | ResolveSeeds
    | Waiting
)
