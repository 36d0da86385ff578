"""Assign the samples of each pass to unequal nodes by demand, each sample to one node."""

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
