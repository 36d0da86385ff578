"""Count the nodes whose scripts ask to end the run early. More than half of those that trained it must ask."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member


@dataclass(frozen=True, slots=True)
class EndVote:
    """The result of a vote to end the run."""

    votes: int
    nodes: int
    """Number of nodes that have trained the run, including dead and restarting ones."""

    @property
    def carried(self) -> bool:
        """Whether more than half of the nodes ask to end the run."""
        return 2 * self.votes > self.nodes


def vote_for_revision(revision: int) -> int:
    """Return the `Member.votes_end` of a node that asks to end the run at this revision of its target.

    The vote does not count for another target.
    """
    return 1 + revision


def count_votes(members: Iterable[Member], trained: Iterable[str], revision: int) -> EndVote:
    """Count the votes of live members against all nodes that have trained the run, so that no minority can end it.

    members: the live members. trained: names of the nodes that have trained samples of the run. revision: of the run's
    target. A live node whose training loop has ended without asking to end the run does not count.
    """
    holding = [member for member in members if member.phase in HOLDING]
    asking = {member.name for member in holding if member.votes_end == vote_for_revision(revision)}
    stopped = {member.name for member in holding if member.phase in CONSENSUS_PHASES}
    return EndVote(len(asking), len(({*trained, *(member.name for member in holding)} - stopped) | asking))
