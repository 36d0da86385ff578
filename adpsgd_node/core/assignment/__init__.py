"""Assign the samples of a run to its nodes by demand, so that fast nodes train more and each sample has one owner.

Nodes do not hand around samples but *positions*: indices into the run's shuffled passes (epochs) over the data set,
laid end to end. All nodes map a position to the same sample (`order`, `order_seed`), and a set of positions is stored
as a few ranges (`ranges`). So messages stay small, however large the data set is.

- `protocol` is the state machine of one node, and joins the parts below. It does no I/O: `daemon/samples.py` runs it.
- `holdings` tracks the node's own positions, from held to drawn by its loader to trained, and measures its speed.
- `message` defines what nodes send. Each node gossips a *reservation*: its positions and its speed.
- `reservations` keeps the latest reservation of each node.
- `asking` chooses the node that a node with little work asks for positions, and how many that node gives.
- `assigner` is the work of the one node that opens new passes, and reassigns the positions of dead nodes.
- `config` has the timeouts. `data_sums` detects nodes whose training sets differ, and `same_batches` those that train
  on the same batches.
- `lanes` takes the place of the protocol for data that can only be read forward.

Nodes may disagree on who is alive, so ownership is not computed from a list of members: positions move from owner to
owner by messages. The section "Samples" of docs/internals/protocol.md describes the protocol.
"""

from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.message import Answer, Ask, Assignment, Gossip, Lapse, Reservation
from adpsgd_node.core.assignment.protocol import (
    Answered,
    Asked,
    AssignmentProtocol,
    Founded,
    Heard,
    Leaving,
    LimitChanged,
    MembersChanged,
    SendAnswer,
    SendAsk,
    SendGossip,
)
from adpsgd_node.core.assignment.ranges import Ranges

__all__ = [
    "Answer",
    "Answered",
    "Ask",
    "Asked",
    "Assignment",
    "AssignmentConfig",
    "AssignmentProtocol",
    "Founded",
    "Gossip",
    "Heard",
    "Lapse",
    "Leaving",
    "LimitChanged",
    "MembersChanged",
    "Ranges",
    "Reservation",
    "SendAnswer",
    "SendAsk",
    "SendGossip",
]
