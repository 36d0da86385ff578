"""End the run early for all nodes, by lowering its target to the samples trained so far.

A script asks for this with `node.end_run()`. With `vote=True`, which early stopping uses, the request is only a vote:
the run ends when the scripts of more than half of the nodes that trained it have asked (`count_votes`).

A node that has left or is dead does not count, so no script is held for one. But the dead may only be cut off, and
train on. So unless they are a minority, the vote leaves the target alone and stops only the live nodes. These write
their model as after any script's early exit, and the run stays open.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from adpsgd_node.core.membership.event import EndVoted
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member, MemberState, Phase
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES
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
        self._left: set[str] = set()
        """Names of the nodes that have left the run. The membership forgets them after an hour."""
        self._stopping_vote = 0
        """The vote that has stopped this node without ending the run; 0 if there is none."""
        self._voted_revision: int | None = None
        """The revision of the target that votes have brought about. It is kept, as the voters soon leave."""
        self._log = EventLog("run")

    @property
    def stops_here(self) -> bool:
        """Whether this node's script must stop, as half of the nodes are dead, and the rest vote to end the run."""
        return self._stopping_vote == vote_for_revision(self._run_store.state.target.revision)

    @property
    def has_ended_run(self) -> bool:
        """Whether the run's present target has replaced one at which most nodes had voted to end the run."""
        revision = self._run_store.state.target.revision
        if revision and count_votes(self._membership.swim.live(), (), revision - 1).carried:
            self._voted_revision = revision
        return revision == self._voted_revision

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
        self._stopping_vote = 0

    def end_if_voted(self) -> None:
        """End the run if most of its nodes have voted for that. Call this whenever the members change."""
        swim = self._membership.swim
        for member in swim.members():
            if member.state is not MemberState.LEFT:
                self._left.discard(member.name)
            elif len(self._left) < MAX_PROGRESS_ENTRIES:
                self._left.add(member.name)
        revision = self._run_store.state.target.revision
        vote = vote_for_revision(revision)
        if self._run_store.target_reached or not any(member.votes_end == vote for member in swim.live()):
            return
        count = self._count()
        if not count.carried:
            return
        why = f"the scripts of {count.votes} of {count.nodes} nodes asked to end the run"
        present = count_votes(swim.live(), (), revision).nodes
        if 2 * present <= count_votes(swim.live(), self._trained(), revision).nodes:
            self._stop_here(vote, why)
        elif swim.self_member.votes_end == vote:  # the other nodes follow the new target
            self._end(why)

    def _trained(self) -> set[str]:
        """Return the names of the nodes that have trained samples of the run, and have not left it."""
        return {entry.node.name for entry in self._membership.swim.progress.of_nodes() if entry.samples} - self._left

    def _count(self) -> EndVote:
        """Count the votes to end the run at its present target, without the nodes that are dead."""
        swim = self._membership.swim
        alive = self._trained() & {member.name for member in swim.live()}
        return count_votes(swim.live(), alive, self._run_store.state.target.revision)

    def _stop_here(self, vote: int, why: str) -> None:
        """Stop this node's script, but leave the run's target, which would spread to the nodes that are cut off."""
        if self._phase() is not Phase.TRAINING or self.stops_here:
            return
        self._stopping_vote = vote
        self._log.notice(
            "this node stops training, and writes the model as trained so far. The run stays open, because half of its "
            "nodes or more do not answer, and may still train",
            why=why,
        )
        self._refresh()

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
    """Number of nodes that count, including those that restart their scripts."""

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
    """Count the votes of live members against all nodes that count, whether or not these are alive.

    members: the live members. trained: names of the nodes that have trained samples of the run, and still count.
    revision: of the run's target. A live node whose training loop has ended without asking to end the run does not
    count.
    """
    holding = [member for member in members if member.phase in HOLDING]
    asking = {member.name for member in holding if member.votes_end == vote_for_revision(revision)}
    stopped = {member.name for member in holding if member.phase in CONSENSUS_PHASES}
    return EndVote(len(asking), len(({*trained, *(member.name for member in holding)} - stopped) | asking))
