"""Distinguish a restart of an outbound-only node from a second node with its name.

Nobody can call such a node to see whether it still runs, and its address says nothing: machines behind two routers may
have the same. So a member refuses the newcomer and suspects the node that has the name (`challenge`). If that node is
dead, the name is free once the suspicion has run out. If it is alive, it refutes the suspicion by raising its
incarnation, which the newcomer sees in the next refusals (`Namesake`).
"""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.membership.event import Effect
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.membership.roster import Roster
from adpsgd_node.errors import NameInUseError

REFUTATIONS = 2
"""How often the incarnation must be seen to rise. One rise may be late news from just before the node's death."""


def challenge(holder: Member, roster: Roster, now: float) -> list[Effect]:
    """Suspect an outbound-only member whose name another process asks for."""
    if not holder.outbound_only or holder.state is not MemberState.ALIVE or holder.id == roster.own.id:
        return []
    return roster.learn(replace(holder, state=MemberState.SUSPECT, suspected_by=roster.own.name), now)


def name_taken(holder: Member) -> NameInUseError:
    """Return the error with which a node ends because a running outbound-only member has its name."""
    return NameInUseError(
        f"the name {holder.name} is taken by another node of the run, which is outbound-only: start this node with "
        "another --name. Without --name a node is named after its host, and machines cloned from one image have the "
        "same host name"
    )


class Namesake:
    """Follows the outbound-only member because of which this node is refused."""

    def __init__(self) -> None:
        self._latest: Member | None = None
        self._rises = 0

    def is_running(self, holder: Member) -> bool:
        """Record the member in a further refusal; return whether it has proved that it still runs."""
        if self._latest is None or self._latest.id != holder.id:
            self._latest, self._rises = holder, 0
        elif holder.incarnation > self._latest.incarnation:
            self._latest, self._rises = holder, self._rises + 1
        return holder.live and self._rises >= REFUTATIONS
