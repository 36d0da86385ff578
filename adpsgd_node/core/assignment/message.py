"""Define what nodes tell each other about the samples: which ones each node reservations, and the state of the assignment.

All positions are those of the run, which count on from pass to pass (see `order.EpochPermutations`).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId

MAX_RANGES = 32
"""Most ranges in each list of a reservation. Of a longer list it has the lowest ones. What is left out is part of `kept`, so
that it is not reassigned unless the node dies or leaves: then it is, trained or not."""
MAX_LAPSES = 16
"""Most lapses that are remembered. Of earlier ones a node learns when others are seen to hold the same samples."""
MAX_WAITING = 16
"""Most unanswered asks of a node, one for each node that it asked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reservation:
    """The samples that one node holds and has trained. Only that node writes it; the largest number counts."""

    node: NodeId
    number: int = 0
    held: Ranges = EMPTY
    """Positions that the node owns and has not drawn: others may ask for them."""
    kept: Ranges = EMPTY
    """Positions that the node answers for, but does not give away: drawn and not trained, or sent in an answer that has
    not arrived yet."""
    trained: Ranges = EMPTY
    """Positions that it has trained, from `Assignment.completed_offset` on."""
    load: int = 0
    """Samples that it has yet to train: held and drawn."""
    speed: float = 0.0
    """Samples per second while it trains; 0: not known yet."""
    batch: int = 1
    """Samples in a step."""
    asks: int = 0
    """Number of its latest ask."""
    waiting: tuple[int, ...] = ()
    """Numbers of the asks that were not answered yet."""
    heir: NodeId | None = None
    """The node has left, and this one owns what it held; None: it has not left."""


@dataclass(frozen=True, slots=True)
class Lapse:
    """Says that what a node held was reassigned, because it seemed dead."""

    node: NodeId
    number: int
    """Number of its latest reservation at that time. A node that still lives drops what it held up to then."""


@dataclass(frozen=True, slots=True, order=True)
class Assignment:
    """How far the run's samples are assigned. Only the assigner writes it, and the larger one counts, but for `completed_offset`."""

    term: int = 0
    """Grows each time that another node becomes the assigner."""
    assigner: NodeId = field(default=NodeId("", 0))
    """The node that assigns; without a name: there is none yet."""
    number: int = 0
    """Grows with each change by the same assigner."""
    opened: int = field(default=0, compare=False)
    """Positions below this one were assigned."""
    completed_offset: int = field(default=0, compare=False)
    """Positions below this one are trained, so nobody needs to mention them any more. It never falls."""
    lapses: tuple[Lapse, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class Gossip:
    """What a node passes on: the assignment, its own reservation, and those of others. Each ask and answer is sent with it, as
    reservations leave out what the assignment says to be trained."""

    assignment: Assignment
    reservations: tuple[Reservation, ...]


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask a node for part of what it holds. An ask that is repeated keeps its number."""

    number: int
    reservation: Reservation


@dataclass(frozen=True, slots=True)
class Answer:
    """Give the asker these positions: it owns them from now on. Empty: there is nothing that it would finish first."""

    number: int
    ranges: Ranges
    reservation: Reservation
