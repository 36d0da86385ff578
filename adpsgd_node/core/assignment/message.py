"""Define the messages about samples: which samples each node has reserved, and how far the assignment has come.

Samples are named by their *positions* in the run, which count on from one pass (epoch) to the next; see
`order.EpochPermutations`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId

MAX_RANGES = 32
"""Most ranges in each list of a reservation. If `held` or `trained` has more, the lowest ranges are listed and the rest
is added to `kept`. That protects the rest from being reassigned while the node is there. If the node dies or leaves,
the rest is reassigned even if it was trained."""
MAX_LAPSES = 16
"""Most lapses that an assignment lists. A node that has missed its lapse gets a new one when the assigner sees that
another node holds the same samples."""
MAX_WAITING = 16
"""Most unanswered asks of a node, one for each node that it asked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reservation:
    """What one node says about itself: the samples that it holds and has trained, and its speed.

    Only that node writes its reservation. Other nodes pass it on.
    """

    node: NodeId
    number: int = 0
    """Version of the reservation. Of two reservations of one node, the one with the larger number is valid."""
    held: Ranges = EMPTY
    """Positions that the node owns and has not drawn for its loader. Other nodes may ask for them."""
    kept: Ranges = EMPTY
    """Positions that the node is responsible for, but cannot give away: they are drawn and not trained, or were sent in
    an answer that has not arrived yet."""
    trained: Ranges = EMPTY
    """Positions that the node has trained, from `Assignment.completed_offset` on."""
    load: int = 0
    """Number of samples that the node has yet to train: the held and the drawn ones."""
    speed: float = 0.0
    """Samples per second while the node trains; 0 means that the speed is not known yet."""
    batch: int = 1
    """Number of samples in one step of the node."""
    asks: int = 0
    """Number of the node's latest ask."""
    waiting: tuple[int, ...] = ()
    """Numbers of the node's unanswered asks. From this and `asks`, other nodes see whether their answers arrived."""
    heir: NodeId | None = None
    """The node that inherits `held`, once this node has left the run; None if it has not left."""
    counted: int | None = None
    """Samples that the node had added to the run's progress at this time; None if that is not known."""


@dataclass(frozen=True, slots=True)
class Lapse:
    """Tells a node to drop all positions that it holds.

    The node seemed dead and its positions were reassigned, or another node holds some of the same positions.
    """

    node: NodeId
    number: int
    """Number of the node's latest reservation at that time. By it, the node recognizes a lapse that it has obeyed."""


@dataclass(frozen=True, slots=True, order=True)
class Assignment:
    """How far the run's samples are assigned and trained. Only the assigner, the node that opens passes, writes it.

    Assignments are ordered by (`term`, `assigner`, `number`), and the larger one wins. The exception is
    `completed_offset`, of which the higher value is always kept.
    """

    term: int = 0
    """Grows each time that another node becomes the assigner."""
    assigner: NodeId = field(default=NodeId("", 0))
    """The node that assigns samples. Its name is empty while there is no assigner yet."""
    number: int = 0
    """Grows with each change by the same assigner."""
    opened: int = field(default=0, compare=False)
    """All positions below this one have been assigned."""
    completed_offset: int = field(default=0, compare=False)
    """All positions below this one are trained, so reservations need not list them. It never decreases."""
    lapses: tuple[Lapse, ...] = field(default=(), compare=False)
    """The latest `MAX_LAPSES` lapses, the oldest first."""
    repeats: Ranges = field(default=EMPTY, compare=False)
    """Reassigned positions that the run's progress includes already. A node that trains them does not count them."""


@dataclass(frozen=True, slots=True)
class Gossip:
    """What a node passes on: the assignment, its own reservation, and some reservations of other nodes.

    Each ask and answer is sent together with gossip, because reservations leave out the positions below the
    assignment's completed offset, and are incomplete without it.
    """

    assignment: Assignment
    reservations: tuple[Reservation, ...]


@dataclass(frozen=True, slots=True)
class Ask:
    """A request for a part of the positions that the receiver holds, with the asker's reservation.

    A repeated ask keeps its number, so that it gets the same answer.
    """

    number: int
    reservation: Reservation


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply to ask `number`, with the reservation of the node that answers.

    The asker owns `ranges` once it has received them. They are empty if the asker would not finish any of the positions
    sooner than their owner.
    """

    number: int
    ranges: Ranges
    reservation: Reservation
