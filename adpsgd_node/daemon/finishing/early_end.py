"""End the run early for all nodes, by lowering its target to the samples trained so far.

A script asks for this with `node.end_run()`. With `vote=True`, which early stopping uses, the request is only a vote:
the run ends when the scripts of more than half of the nodes that trained it have asked (`count_votes`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from adpsgd_node.core.membership.event import EndVoted
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member, Phase
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.run.run_store import RunStore
from adpsgd_node.telemetry.log import EventLog


class EarlyEnd:
    """Requests and votes of one node to end its run early."""

    def __init__(
        self, run_store: RunStore, membership: MembershipIo, phase: Callable[[], Phase], refresh: Callable[[], None]
    ) -> None:
        """`refresh`: shows the trainer a changed target."""
        self._run_store = run_store
        self._membership = membership
        self._phase = phase
        self._refresh = refresh
        self._log = EventLog("run")

    def ask(self, *, vote: bool) -> None:
        """Handle the request of this node's script to end the run."""
        if not vote:
            self._end("the script of this node asked to end the run")
            return
        own = vote_for_revision(self._run_store.state.target.revision)
        if self._membership.swim.self_member.votes_end == own:
            return
        self._membership.post(EndVoted(own))
        count = self._count()
        if not count.carried:
            self._log.info(
                "the script of this node has asked to end the run early; all nodes train on until the scripts of most "
                "nodes have asked to end the run. To end the run now, run "
                f"{self._run_store.end_command()}",
                votes=count.votes,
                nodes=count.nodes,
            )
        self.end_if_voted()

    def withdraw(self) -> None:
        """Withdraw this node's vote, because its script has found a better model or was restarted."""
        self._membership.post(EndVoted(0))

    def end_if_voted(self) -> None:
        """End the run if most of the nodes that trained it have voted for that."""
        if not self._membership.swim.self_member.votes_end:
            return  # the nodes that voted count the votes
        count = self._count()
        if count.carried:
            self._end(f"the scripts of {count.votes} of {count.nodes} nodes asked to end the run")

    def _count(self) -> EndVote:
        """Count the votes to end the run at its present target."""
        swim = self._membership.swim
        trained = (entry.node.name for entry in swim.progress.of_nodes() if entry.samples)
        return count_votes(swim.live(), trained, self._run_store.state.target.revision)

    def _end(self, why: str) -> None:
        """Lower the run's target to the samples trained so far, unless the run has ended already."""
        if self._phase() not in HOLDING or self._run_store.target_reached:
            return
        samples, before = max(1, self._membership.swim.progress.totals().samples), self._run_store.target_samples
        self._run_store.end_here()
        self._log.notice(
            "the run ends early for all nodes, which now write the model as trained so far",
            why=why,
            samples=samples,
            target_before=before or "none",
        )
        self._refresh()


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
