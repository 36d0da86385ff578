"""Decide with which neighbors this node exchanges now, and track how far apart the models are.

Connects the policy (`core.algorithms`), the topology and the exchange engine.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from adpsgd_node.core.agreement import MARGIN, STILL, Agreement
from adpsgd_node.core.algorithms.ad_psgd import (
    Activity,
    ActivityChanged,
    AdPsgd,
    Event,
    ExchangeEnded,
    Far,
    NeighborRenewed,
    NeighborsChanged,
    StartExchange,
    Stepped,
)
from adpsgd_node.core.algorithms.d_psgd import opens
from adpsgd_node.core.exchange.encoding import EXACT, EncodingChooser
from adpsgd_node.core.exchange.frame import DeclineReason
from adpsgd_node.core.exchange.outcome import Outcome, Role
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member, Phase
from adpsgd_node.core.relay.choice import call_address, callees
from adpsgd_node.core.topology import Reach, Split, Topology, metropolis_weight, reach, split
from adpsgd_node.daemon.config.settings import ExchangeConfig, PairingName
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.schedule import Neighborhood, Schedule
from adpsgd_node.daemon.exchange.throttle import UNLIMITED
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

MAX_COMPARED = 8
"""Most neighbors whose models are compared with this node's before one exchange after training."""

NOWHERE = Reach((), 0, ())
"""The reach of a node without a model."""
NO_SPLIT = Split(frozenset(), ())
"""Every node may start exchanges."""


class GossipDriver:
    """Starts one node's exchanges, and measures how far its model is from its neighbors' models."""

    def __init__(
        self,
        identity: NodeId,
        config: ExchangeConfig,
        topology: Topology,
        tolerance: float,
        engine: ExchangeIO,
        tasks: Tasks,
        live: Callable[[], Sequence[Member]],
        rng: random.Random,
        schedule_of: Callable[[Callable[[str], None]], Schedule] = lambda _: Schedule(),
        turn: Callable[[], Awaitable[None]] = UNLIMITED.turn,
        compare: Callable[[NodeId, Address], Awaitable[float | None]] | None = None,
    ) -> None:
        """`schedule_of` creates the algorithm's schedule from a function that starts an exchange with a neighbor.

        `turn` waits until an exchange may start. `compare` returns the relative distance of a peer's model, NaN if the
        peer does not tell, or None if it did not answer in time.
        """
        self.neighbors: tuple[str, ...] = ()
        """Names of this node's neighbors in the topology, sorted; empty while this node has no model."""
        self.late_differences = 0
        """Number of exchanges that found two models apart although both nodes had made their last step."""
        self.measured = 0
        """Number of comparisons that told how far a neighbor's model is, when that was not known."""
        self._all_stopped_since = math.inf
        """Event-loop time when all nodes had stopped making steps, as far as known here; infinite: some still do."""
        self._identity = identity
        self._config = config
        self._topology = topology
        self._agreement = Agreement(tolerance)
        self._engine = engine
        self._tasks = tasks
        self._live = live
        self._codings = EncodingChooser(config.codec)
        self._fraction = config.exchange_fraction
        self._turn = turn
        self._rng = rng
        self._compare = compare
        self._activity = Activity.STOPPED
        self._posted = Activity.STOPPED
        """The activity that schedule and policy know."""
        self._run_steps = 0
        """Steps that all nodes together have made, as far as known here."""
        self._unanswered: frozenset[str] = frozenset()
        """Neighbors that did not answer the last comparison in time. After a second time, whole models are
        exchanged."""
        self._closed = False
        self._names: tuple[str, ...] = ()
        """Names of the nodes that hold the model and have a place in the topology."""
        self._ids: dict[str, NodeId] = {}
        """The present process of each live member, by name."""
        self._outbound_only: frozenset[str] = frozenset()
        """Nodes that hold the model and to which no other node can connect."""
        self._relayed: frozenset[str] = frozenset()
        """Outbound-only nodes that can call each other through a relay."""
        self._reach = NOWHERE
        """The topology around this node."""
        self._split = NO_SPLIT
        """With bipartite pairing: which nodes start exchanges, and which only answer them."""
        self._weights: dict[str, float] | None = None
        """Weights of the neighbors; computed when the schedule first asks for them."""
        self._log = EventLog("gossip")
        self._policy: Driver[Event, StartExchange] = Driver(
            AdPsgd(exchanges_per_step=config.exchanges_per_step, rng=rng), self._start
        )
        self._schedule = schedule_of(self._open)

    def close(self) -> None:
        """Start no more exchanges."""
        self._closed = True
        self._policy.close()
        self._schedule.close()

    def members_changed(self) -> None:
        """Recompute the topology from the members that hold the model, and update policy and schedule."""
        live = self._live()
        holders = [member for member in live if member.phase in HOLDING]
        names = self._topology.placed([member.name for member in holders])
        outbound_only = frozenset(member.name for member in holders if member.outbound_only)
        relayed = callees(live)
        if (names, outbound_only, relayed) != (self._names, self._outbound_only, self._relayed):
            self._names, self._outbound_only, self._relayed = names, outbound_only, relayed
            self._update_topology()
        before, self._ids = self._ids, {member.name: member.id for member in live}
        for name in self.neighbors:
            if name in before and before[name] != self._ids.get(name):
                self._policy.post(NeighborRenewed(name))
                self._schedule.neighbor_restarted(name)
        self._check_all_stopped()
        self._update_policy_neighbors()
        self._schedule.neighbors_changed(self._neighborhood)
        self._update_activity()

    def _neighborhood(self) -> Neighborhood:
        """Return the neighbors with which this node exchanges, for the schedule."""
        if self._weights is None:
            self._weights = {name: self._weight(name) for name in self.neighbors}
        weights = {name: self._weights[name] for name in self.neighbors if not self._quarantined(name)}
        return Neighborhood(
            weights=weights,
            opened_here=frozenset(name for name in weights if self._opens(name)),
            never_called=frozenset(name for name in weights if not self._may_call(name)),
        )

    def _update_policy_neighbors(self) -> None:
        """Update the neighbors with which the policy may start exchanges."""
        candidates = () if self._only_answers() else self.neighbors
        called = (name for name in candidates if self._may_call(name) and not self._quarantined(name))
        self._policy.post(NeighborsChanged(tuple(called)))

    def _only_answers(self) -> bool:
        """Return whether this node only answers exchanges, as half of the nodes do with bipartite pairing.

        Once no node makes steps any more, all start exchanges. Two neighbors agree only when both have measured that
        their models are close. A node that only answered would have to wait until neighbors which are done already
        happen to choose it.
        """
        active = self._split.active
        if not active or self._identity.name in active or self._never_called():
            return False
        return self._activity is not Activity.SETTLING or not self.all_stopped()

    @property
    def round(self) -> int:
        """Number of the present round of D-PSGD; 0: none."""
        return self._schedule.round

    def admission(self, peer: NodeId, round_: int) -> AbstractAsyncContextManager[bool]:
        """Return a context in which to run a peer's exchange; entering it waits until the schedule allows that."""
        return self._schedule.admission(peer, round_)

    def share(self, peer: NodeId) -> float:
        """Return the scale of the deltas exchanged with a peer: 1 moves both models to the middle."""
        return self._schedule.share(peer) if self._activity is Activity.STEPPING else 1.0

    @property
    def problem(self) -> str:
        """Return which nodes cannot reach agreement with this one, or why pairing is not as configured; else empty."""
        topology = choice(self._config.topology)
        if all(member.phase is Phase.FINISHED for member in self.holders()):
            return ""  # nobody averages any more, and the first nodes have left
        if self._reach.cut_off:
            return (
                f"{self._identity.name} and {join_names(self._reach.cut_off)} never average their models: they run "
                "with --outbound-only, so they cannot connect to each other, and no running node can relay between "
                "them. Start one more node of this version, without --outbound-only"
            )
        if self._config.pairing is PairingName.ANY or self.all_stopped():
            return ""  # after the last step every node starts exchanges anyway
        if self._split.odd_cycle:
            return (
                f"--pairing bipartite is not possible at present: {join_names(self._split.odd_cycle)} form a cycle of "
                f"odd length in the {topology} topology. Training goes on, and every node starts exchanges"
            )
        if self._never_called():
            return (
                f"--pairing bipartite is not possible at present: {join_names(self._never_called())} would only answer "
                "exchanges, but cannot be reached (--outbound-only). Training goes on, and every node starts exchanges"
            )
        return ""

    def _update_topology(self) -> None:
        """Recompute what follows from the nodes that hold the model; warn if that causes a `problem`."""
        own, before = self._identity.name, self.problem
        holding = own in self._names
        self._reach = self._reach_of(own) if holding else NOWHERE
        self.neighbors = self._reach.neighbors
        bipartite = holding and self._config.pairing is PairingName.BIPARTITE
        self._split = split(self._topology, self._names) if bipartite else NO_SPLIT
        self._weights = None
        if self.problem and not before:
            self._log.warning(self.problem)

    def _never_called(self) -> list[str]:
        """Return the outbound-only nodes that would start no exchanges with bipartite pairing, and so have none."""
        active = self._split.active
        return sorted(self._outbound_only.intersection(self._names) - active) if active else []

    def _weight(self, name: str) -> float:
        """Return a neighbor's Metropolis weight, which depends on how many neighbors both nodes have."""
        return metropolis_weight(len(self.neighbors), len(self._reach_of(name).neighbors))

    def _reach_of(self, name: str) -> Reach:
        """Return the topology around a node that holds the model."""
        return reach(self._topology, self._names, name, self._outbound_only, self._relayed)

    @property
    def needs_relay(self) -> bool:
        """Whether some neighbor can only call this node through a relay."""
        return self._identity.name in self._outbound_only and not self._outbound_only.isdisjoint(self.neighbors)

    def _may_call(self, name: str) -> bool:
        """Return whether this node can call a neighbor: two outbound-only neighbors do so through a relay."""
        return name not in self._outbound_only or self._identity.name in self._outbound_only

    def _opens(self, name: str) -> bool:
        """Return whether this node, and not the neighbor, starts the exchanges between them."""
        own = self._identity.name
        if (own in self._outbound_only) != (name in self._outbound_only):  # only one of the two can be called
            return own in self._outbound_only
        return opens(own, name)

    def act(self, activity: Activity) -> None:
        """Set this node's activity, which determines when exchanges start. SETTLING: it has made its last step."""
        self._activity = activity
        self._engine.one_at_a_time = activity is Activity.SETTLING
        self._check_all_stopped()
        if self._split.active:
            self._update_policy_neighbors()
        self._post_activity()

    @property
    def _present(self) -> Activity:
        """This node's activity; FOLLOWING if it has made its last step while others still train."""
        others_train = self._activity is Activity.SETTLING and self._all_stopped_since == math.inf
        return Activity.FOLLOWING if others_train else self._activity

    def _update_activity(self) -> None:
        """Inform schedule and policy if other nodes have changed what this one should do."""
        if self._present is not self._posted:
            self._post_activity()

    def _post_activity(self) -> None:
        self._posted = self._present
        self._policy.post(ActivityChanged(self._schedule.act(self._posted)))

    def run_stepped(self, steps: int, done: float) -> None:
        """Handle that all nodes together have made so many steps. done: as in `Stepped`."""
        before, self._run_steps = self._run_steps, steps
        if self._present is Activity.FOLLOWING and steps > before:
            training = sum(member.phase is Phase.TRAINING for member in self.holders())
            self._policy.post(Stepped((steps - before) / max(1, training), done))

    def stepped(self, steps: int, step: int, done: float) -> None:
        """Handle that the trainer has made `steps` more steps.

        step: the one after which the trainer waits for a round; 0: it does not wait. done: as in `Stepped`.
        """
        self._policy.post(Stepped(steps, done))
        if step:
            self._schedule.stepped(step)

    def note(self, report: ExchangeReport) -> None:
        """Record an exchange, of either role."""
        if report.moved and self._activity is Activity.SETTLING:
            # An exchange that began earlier measured chunks that have been trained since, so its distance is no bound.
            now = asyncio.get_running_loop().time()
            began = now - report.seconds
            complete = report.outcome is Outcome.COMPLETE and began >= self._all_stopped_since
            self._agreement.exchanged(
                report.peer.name,
                report.distance,
                began=began,
                now=now,
                distance_after=report.distance_after if complete else None,
            )
            self.late_differences += not report.distance <= STILL  # also counts a distance of NaN
        if report.role is Role.RESPONDER and report.outcome is Outcome.PARTIAL:
            self._schedule.parameters_refused(report.peer.name)

    @property
    def resting(self) -> bool:
        """Whether this node has a model and makes no steps."""
        return self._activity in (Activity.SETTLING, Activity.IDLE)

    def compared(self, peer: str, distance: float, began: float) -> None:
        """Record how far a peer's model is, from a comparison that began at this event-loop time."""
        if began >= self._all_stopped_since:
            self.measured += math.isfinite(distance) and math.isinf(self._agreement.bound(peer))
            self._agreement.compared(peer, distance, began=began)

    def all_stopped(self) -> bool:
        """Return whether every node with a model has made its last step, as far as known here."""
        return all(member.phase in CONSENSUS_PHASES for member in self.holders())

    def _check_all_stopped(self) -> bool:
        """Return whether all nodes, including this one, have stopped making steps; record since when."""
        stopped = self._activity is Activity.SETTLING and self.all_stopped()
        if not stopped:
            self._all_stopped_since = math.inf
        elif self._all_stopped_since == math.inf:
            self._all_stopped_since = asyncio.get_running_loop().time()
        return stopped

    def holders(self) -> list[Member]:
        """Return the live members that hold the model, without those in quarantine, as nobody waits for these."""
        return [m for m in self._live() if m.phase in HOLDING and not self._engine.quarantine_of(m.id)]

    def far_neighbors(self) -> list[str]:
        """Return the names of neighbors whose models are not known to be within the tolerance, and of nodes that this
        one cannot reach over any path; make the policy exchange with these neighbors first.
        """
        stopped = self._check_all_stopped()
        self._update_activity()
        if not stopped:
            self._agreement.reset()
        far = self._agreement.far(self._reachable_neighbors(), self._reach.diameter_bound)
        # While other nodes still make steps, hurrying would gain nothing, and take processor time from their training.
        self._policy.post(Far(tuple(far) if stopped else ()))
        return [*far, *self._reach.cut_off]

    def consensus_bound(self) -> float:
        """Return the upper bound of the relative distance to any neighbor's model; infinite if none is known."""
        together = self._reachable_neighbors()
        if self._reach.cut_off or (self.neighbors and not together):
            return math.inf  # exchanges with all neighbors are paused
        return self._agreement.widest(together)

    @property
    def blocked_neighbors(self) -> tuple[str, ...]:
        """Return all neighbors if exchanges with every one of them are paused, by either side; else nothing."""
        return () if self._reachable_neighbors() else self.neighbors

    def _reachable_neighbors(self) -> list[str]:
        """Return the neighbors with which exchanges are not paused."""
        return [
            name for name in self.neighbors if name not in self._ids or not self._engine.paused_with(self._ids[name])
        ]

    def _quarantined(self, name: str) -> bool:
        """Return whether this node has paused exchanges with a neighbor."""
        return name in self._ids and bool(self._engine.quarantine_of(self._ids[name]))

    def _start(self, action: StartExchange) -> None:
        """Start an exchange for the policy, and report its end to the policy."""

        def ended(report: ExchangeReport) -> None:
            # Waiting for the peer's round says nothing about the speed of the link.
            waited = self._engine.waits_for_admission and self._present is Activity.FOLLOWING
            self._policy.post(ExchangeEnded(report.peer.name, report.outcome, 0.0 if waited else report.seconds))

        self._tasks.start(f"exchange with {action.peer}", self._exchange(action.peer, ended))

    def _open(self, name: str) -> None:
        """Start an exchange for the schedule, and report its end to the schedule."""

        def ended(report: ExchangeReport) -> None:
            # if the peer has paused exchanges, do not retry in this round
            paused = report.decline is not None and report.decline.reason is DeclineReason.QUARANTINED
            self._schedule.exchange_ended(name, Outcome.PARTIAL if paused else report.outcome, report.round)

        self._tasks.start(f"round with {name}", self._exchange(name, ended))

    async def _exchange(self, name: str, ended: Callable[[ExchangeReport], None]) -> None:
        """Exchange with a neighbor; after training, with the one of a few whose model is farthest away.

        ended: called in any case at the end; if there was no exchange, with the outcome UNREACHABLE.
        """
        report = ExchangeReport(role=Role.INITIATOR, peer=NodeId(name, 0), outcome=Outcome.UNREACHABLE)
        try:
            await self._engine.wait_for_others()
            await self._turn()
            member = next((m for m in self._live() if m.name == name), None)
            if member is None or not self._may_call(name) or self._closed or self._activity is Activity.STOPPED:
                return
            if not self._engine.may_exchange_with(member.id):
                return
            began = asyncio.get_running_loop().time()
            if self.resting and self._compare is not None:
                without_exchange, member = await self._farthest(member)
                if without_exchange is not None:
                    report = without_exchange
                    return
            # The final models must agree exactly: two models that round to the same bf16 would never come closer.
            settling = self._present is Activity.SETTLING
            coding = EXACT if settling else self._codings.choose(member.id, self._engine.elements)
            fraction = 1.0 if settling else self._fraction
            report = await self._engine.initiate(member.id, call_address(member), coding, fraction=fraction)
            if report.outcome is Outcome.COMPLETE:
                self._codings.measured(member.id, coding, report.seconds)
            elif report.outcome is Outcome.DECLINED:  # the comparison before it counts, too
                report = replace(report, seconds=asyncio.get_running_loop().time() - began)
        finally:
            ended(report)

    async def _farthest(self, member: Member) -> tuple[ExchangeReport | None, Member]:
        """Compare this node's model with those of `member` and a few other neighbors, to find the farthest one.

        Returns None and the neighbor to exchange with; or, if no exchange should start, the report that says why, and
        the neighbor that it is about.
        """
        began = asyncio.get_running_loop().time()
        distances = await self._distances(member)
        # This node ends, or trains again; or a peer's exchange has moved the model, so the distances are out of date.
        if self._closed or not self.resting or self._agreement.moved_since(began):
            return ExchangeReport(role=Role.INITIATOR, peer=member.id, outcome=Outcome.DECLINED), member
        late = [m for m, distance in distances if distance is None and m.name not in self._unanswered]
        self._unanswered = frozenset(m.name for m in late)
        limit = self._agreement.limit(self._reach.diameter_bound)
        apart = [
            (math.inf if distance is None or math.isnan(distance) else distance, m)  # NaN: it does not tell
            for m, distance in distances
            if m not in late and (distance is None or not MARGIN * distance <= limit)
        ]
        apart = [entry for entry in apart if self._engine.may_exchange_with(entry[1].id)]
        if not apart and late:
            return ExchangeReport(role=Role.INITIATOR, peer=late[0].id, outcome=Outcome.UNREACHABLE), late[0]
        if not apart:
            seconds = asyncio.get_running_loop().time() - began
            return ExchangeReport(role=Role.INITIATOR, peer=member.id, outcome=Outcome.CLOSE, seconds=seconds), member
        _, farthest = max(apart, key=lambda entry: entry[0])
        if self._engine.one_at_a_time and self._engine.inbound:
            return ExchangeReport(role=Role.INITIATOR, peer=farthest.id, outcome=Outcome.DECLINED), farthest
        return None, farthest

    async def _distances(self, member: Member) -> list[tuple[Member, float | None]]:
        """Ask `member` and a few other neighbors how far their models are; None: one did not answer in time.

        If `member` does not tell, as it makes steps or runs an earlier release, the others are not asked.
        """
        assert self._compare is not None
        first = await self._compare(member.id, call_address(member))
        # While others train, one of those would always seem farthest, and get the exchanges of all that have finished.
        if (first is not None and math.isnan(first)) or self._present is Activity.FOLLOWING:
            return [(member, first)]
        called = [m for m in self._live() if m.name in self.neighbors and self._may_call(m.name) and m is not member]
        others = self._rng.sample(called, min(len(called), MAX_COMPARED - 1))
        distances = await asyncio.gather(*(self._compare(m.id, call_address(m)) for m in others))
        return [(member, first), *zip(others, distances, strict=True)]
