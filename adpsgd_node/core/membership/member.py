"""Define what a node believes about a member, and which of two beliefs wins."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.ids import Address, NodeId


class MemberState(enum.IntEnum):
    """The believed state of a member. The numbers are those of the published schema; larger ones take precedence."""

    ALIVE = 1
    SUSPECT = 2
    DEAD = 3
    LEFT = 4


class Phase(enum.IntEnum):
    """What a node is doing. Only the node itself changes it. The numbers are those of the published schema."""

    JOINING = 1
    IDLE = 2
    INITIALIZING = 3
    TRAINING = 4
    SETTLING = 5
    AGREED = 6
    FINISHED = 7
    POISONED = 8
    DRAINING = 9


HOLDING = frozenset({Phase.TRAINING, Phase.SETTLING, Phase.AGREED, Phase.FINISHED})
"""Phases in which a node has the run's model and exchanges it. The topology connects the members in these phases."""

CONSENSUS_PHASES = frozenset({Phase.SETTLING, Phase.AGREED, Phase.FINISHED})
"""Phases in which a node makes no more steps."""


@dataclass(frozen=True, slots=True)
class Member:
    """One node as membership sees it. Gossip consists of these records."""

    id: NodeId
    address: Address
    incarnation: int
    """Raised only by the member itself: to refute a suspicion, and to announce a change such as a new phase."""
    state: MemberState
    phase: Phase
    outbound_only: bool = False
    """Nobody can call it. It calls the others, and gets its packets with their answers."""
    suspected_by: str = ""
    """For a suspect: name of a node whose own probe found it silent; empty if no node says so first-hand."""
    failed: bool = False
    """For a member that has left: whether it left because its script failed for good."""
    compared: bytes = b""
    """For a member that makes no more steps: digest of its frozen and constant tensors. Otherwise empty."""
    votes_end: int = 0
    """At which target its script asks to end the run; 0 means that the script does not ask.

    `daemon.finishing.early_end.vote_for_revision` computes the value.
    """

    @property
    def name(self) -> str:
        return self.id.name

    @property
    def live(self) -> bool:
        """Whether it still takes part. A suspect does until its time to refute is over."""
        return self.state in (MemberState.ALIVE, MemberState.SUSPECT)

    def __str__(self) -> str:
        by = f" by {self.suspected_by}" if self.suspected_by else ""
        return f"{self.id}@{self.address} {self.state.name.lower()}/{self.incarnation} {self.phase.name.lower()}{by}"


def supersedes(claim: Member, known: Member) -> bool:
    """Return whether `claim` replaces `known` about the same name (SWIM, section 4.2, with the boot compared first).

    A later boot wins over an earlier one. Within a boot the higher incarnation wins, and within an incarnation ALIVE <
    SUSPECT < DEAD < LEFT. This is a total order, so all nodes reach the same belief in whatever order they hear the
    claims. A member that was declared dead comes back by raising its incarnation.
    """
    if claim.id.boot != known.id.boot:
        return claim.id.boot > known.id.boot
    if claim.incarnation != known.incarnation:
        return claim.incarnation > known.incarnation
    return claim.state > known.state
