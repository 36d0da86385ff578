"""Decide with which neighbors this node exchanges now, and track how far apart the models are.

Connects the policy (`core.algorithms`), the topology and the exchange engine.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from adpsgd_node.core import agreement
from adpsgd_node.core.agreement import MARGIN, STILL, Agreement
from adpsgd_node.core.algorithms.ad_psgd import (
    FAILURES,
    Activity,
    ActivityChanged,
    AdPsgd,
    Due,
    Event,
    ExchangeEnded,
    NeighborRenewed,
    NeighborsChanged,
    StartExchange,
    Stepped,
)
from adpsgd_node.core.algorithms.baselines.d_psgd import opens
from adpsgd_node.core.exchange.encoding import Encoding, EncodingChooser
from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, Role
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.relay import call_address, callees
from adpsgd_node.core.topology import Reach, Split, Topology, metropolis_weight, reach, split
from adpsgd_node.core.topology.graphs import Complete
from adpsgd_node.daemon.config.settings import ExchangeConfig, PairingName
from adpsgd_node.daemon.exchange.comparison import Finding
from adpsgd_node.daemon.exchange.exchange_context import Neighborhood, Schedule
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.throttle import UNLIMITED
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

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
        compare: Callable[[NodeId, Address], Awaitable[Finding | None]] | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        """`schedule_of` creates the algorithm's schedule from a function that starts an exchange with a neighbor.

        `turn` waits until an exchange may start. `compare` returns None if the peer did not answer in time.
        `on_close` is called whenever a comparison makes an exchange unnecessary.
        """
        self.neighbors: tuple[str, ...] = ()
        """Names of this node's neighbors in the topology, sorted; empty while this node has no model."""
        self.late_differences = 0
        """Number of exchanges that found two models apart although both nodes had made their last step."""
        self.measured = 0
        """Number of comparisons that told another distance than the last one with that neighbor."""
        self._last_distances: dict[str, float] = {}
        self._all_stopped_since = math.inf
        """Event-loop time when all nodes had stopped making steps, as far as known here; infinite: some still do."""
        self._identity = identity
        self._config = config
        self._topology = topology
        self._agreement = Agreement(tolerance)
        self._sweeps = agreement.Sweeps()
        self._in_a_row: dict[NodeId, int] = {}
        """The latest partner in the final averaging, and the number of exchanges with it since one with another."""
        self._exchange_s = 0.0
        """Duration of the latest exchange."""
        self._engine = engine
        self._tasks = tasks
        self._live = live
        self._codings = EncodingChooser(config.codec)
        self._fraction = config.exchange_fraction
        self._turn = turn
        self._rng = rng
        self._compare = compare
        self._on_close = on_close
        self._activity = Activity.STOPPED
        self._posted = Activity.STOPPED
        """The activity that schedule and policy know."""
        self._run_steps = 0
        """Steps that all nodes together have made, as far as known here."""
        self._unanswered: set[str] = set()
        """Neighbors that did not answer their last comparison in time. After a second time, models are exchanged."""
        self._closed = False
        self._names: tuple[str, ...] = ()
        """Names of the nodes that hold the model and have a place in the topology."""
        self._members: dict[str, Member] = {}
        """The live members, by name."""
        self._training: list[Member] = []
        """Those of them that make steps."""
        self._partners: tuple[str, ...] = ()
        """This node's partner in each stage of the final averaging; empty if the topology is not complete."""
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
        before, self._members = self._members, {member.name: member for member in live}
        self._training = [member for member in holders if member.phase is Phase.TRAINING]
        if (names, outbound_only, relayed) != (self._names, self._outbound_only, self._relayed):
            self._names, self._outbound_only, self._relayed = names, outbound_only, relayed
            self._update_topology()
        for name in self.neighbors:
            if name in before and before[name].id != self._members[name].id:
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
        if not any(self.holders(HOLDING - {Phase.FINISHED})):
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
        complete = self.neighbors and isinstance(self._topology, Complete)
        self._partners = agreement.partners(self._names, own, self.neighbors, self._outbound_only) if complete else ()
        self._sweeps = agreement.Sweeps()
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
        if activity is not Activity.STEPPING:
            self._engine.set_outer_momentum(0.0)
        self._check_all_stopped()
        if self._split.active:
            self._update_policy_neighbors()
        self._post_activity()

    def set_outer_momentum(self, momentum: float) -> None:
        """Set the momentum of outer steps. They end with the script's steps, as the models then have to agree."""
        if self._activity is Activity.STEPPING:
            self._engine.set_outer_momentum(momentum)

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

    def run_stepped(self, steps: int) -> None:
        """Handle that all nodes together have made so many steps."""
        before, self._run_steps = self._run_steps, steps
        if self._present is Activity.FOLLOWING and steps > before:
            training = sum(not self._engine.quarantine_of(member.id) for member in self._training)
            self._policy.post(Stepped((steps - before) / max(1, training)))

    def stepped(self, steps: int, step: int) -> None:
        """Handle that the trainer has made `steps` more steps.

        step: the one after which the trainer waits for a round; 0: it does not wait.
        """
        self._policy.post(Stepped(steps))
        if step:
            self._schedule.stepped(step)

    def note(self, report: ExchangeReport) -> None:
        """Record an exchange, of either role."""
        if report.moved:
            self._exchange_s = report.seconds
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
                distance_after=report.distance_after if complete and report.exact else None,
            )
            self._in_a_row = {report.peer: self._in_a_row.get(report.peer, 0) + 1} if complete else {}
            self.late_differences += not report.distance <= STILL  # also counts a distance of NaN
        if report.role is Role.RESPONDER and report.outcome is Outcome.PARTIAL:
            self._schedule.parameters_refused(report.peer.name)

    @property
    def resting(self) -> bool:
        """Whether this node has a model and makes no steps."""
        return self._activity in (Activity.SETTLING, Activity.IDLE)

    @property
    def stage(self) -> int:
        """The stage of the final averaging at which this node is; 0: no node needs to wait for it."""
        return self._sweeps.stage if self._activity is Activity.SETTLING and self._partners else 0

    def compared(self, peer: str, distance: float, began: float) -> None:
        """Record how far a peer's model is, from a comparison that began at this event-loop time."""
        if began >= self._all_stopped_since and math.isfinite(distance):
            self.measured += distance != self._last_distances.get(peer)
            self._last_distances[peer] = distance
            self._agreement.compared(peer, distance, began=began)

    def all_stopped(self) -> bool:
        """Return whether every node with a model has made its last step, as far as known here."""
        return all(self._engine.quarantine_of(member.id) for member in self._training)

    def _check_all_stopped(self) -> bool:
        """Return whether all nodes, including this one, have stopped making steps; record since when."""
        stopped = self._activity is Activity.SETTLING and self.all_stopped()
        if not stopped:
            self._all_stopped_since = math.inf
        elif self._all_stopped_since == math.inf:
            self._all_stopped_since = asyncio.get_running_loop().time()
        return stopped

    def holders(self, phases: Collection[Phase] = HOLDING) -> Iterator[Member]:
        """Yield the live members in these phases, without those in quarantine, as nobody waits for these."""
        return (m for m in self._live() if m.phase in phases and not self._engine.quarantine_of(m.id))

    def far_neighbors(self) -> list[str]:
        """Return the names of neighbors whose models are not known to be within the tolerance, and of nodes that this
        one cannot reach over any path; make the policy exchange with the next of these neighbors.
        """
        stopped = self._check_all_stopped()
        if not stopped:
            self._agreement.reset()
            self._in_a_row = {}
            self._sweeps = agreement.Sweeps()
        far = self._agreement.far(self._edges(), self._diameter)
        self._policy.post(Due(self._due(far) if stopped else ()))
        self._update_activity()
        return [*far, *self._reach.cut_off]

    def _edges(self) -> list[str]:
        """Return the neighbors to which this node's model must be close: its partners, and those that it has met.

        Without partners, or if exchanges with one of them are paused, all neighbors with which they are not.
        """
        names: Sequence[str] = self.neighbors
        if self._partners and not any(map(self._paused, self._partners)):
            names = sorted({*self._partners, *self._agreement.met}.intersection(names))
        return [name for name in names if not self._paused(name)]

    @property
    def _diameter(self) -> int:
        """Upper bound of the hops between two nodes over the `_edges` of all."""
        return len(self._partners) * (2 if len(self._outbound_only) > 1 else 1) or self._reach.diameter_bound

    def _due(self, far: Sequence[str]) -> tuple[str, ...]:
        """Return the neighbors to call, of which these may be too far: the partner of the next stage, else any."""
        called = tuple(name for name in far if self._may_call(name))
        if partner := self._sweeps.advance(self._partners, called):
            return (partner,)
        if called or self._identity.name not in self._outbound_only:
            return called
        # Neighbors cannot ask for this node's model. One of an earlier release must meet it without being a partner.
        edges = self._edges()
        waiting = [n for n in self.neighbors if self._members[n].phase is Phase.SETTLING and not self._paused(n)]
        return (*(name for name in waiting if name in edges), *[name for name in waiting if name not in edges][:1])

    def consensus_bound(self) -> float:
        """Return the upper bound of the relative distance to any neighbor's model; infinite if none is known."""
        if self._reach.cut_off or self.blocked_neighbors:
            return math.inf
        return self._agreement.widest(self._edges())

    @property
    def blocked_neighbors(self) -> tuple[str, ...]:
        """Return all neighbors if exchanges with every one of them are paused, by either side; else nothing."""
        return () if self._edges() else self.neighbors

    def _paused(self, name: str) -> bool:
        """Return whether exchanges with a neighbor are paused, by either side."""
        return self._engine.paused_with(self._members[name].id)

    def _quarantined(self, name: str) -> bool:
        """Return whether this node has paused exchanges with a neighbor."""
        return name in self._members and bool(self._engine.quarantine_of(self._members[name].id))

    def _start(self, action: StartExchange) -> None:
        """Start an exchange for the policy, and report its end to the policy."""
        sweeps, stage = self._sweeps, self.stage

        def ended(report: ExchangeReport) -> None:
            if report.outcome in FAILURES and self._sweeps is sweeps and stage == self.stage > 0:
                sweeps.skip()
                self.far_neighbors()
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
        """Exchange with a neighbor; after training, only if a comparison finds its model too far away.

        ended: called in any case at the end; if there was no exchange, with the outcome UNREACHABLE.
        """
        report = ExchangeReport(role=Role.INITIATOR, peer=NodeId(name, 0), outcome=Outcome.UNREACHABLE)
        try:
            await self._engine.wait_for_others()
            await self._turn()
            member = self._members.get(name)
            if member is None or not self._may_call(name) or self._closed or self._activity is Activity.STOPPED:
                return
            if not self._engine.may_exchange_with(member.id):
                return
            began = asyncio.get_running_loop().time()
            if self.resting and (outcome := await self._instead_of_exchange(member)):
                report = replace(report, outcome=outcome, seconds=asyncio.get_running_loop().time() - began)
                return
            if self._present is Activity.SETTLING:
                coding, fraction = self.final_encoding(member.id, self._in_a_row.get(member.id, 0)), 1.0
            else:
                coding, fraction = self._codings.choose(member.id, self._engine.elements), self._fraction
            report = await self._engine.initiate(member.id, call_address(member), coding, fraction=fraction)
            if report.outcome is Outcome.COMPLETE:
                self._codings.measured(member.id, coding, report.seconds)
            elif report.outcome is Outcome.DECLINED:  # the comparison before it counts, too
                report = replace(report, seconds=asyncio.get_running_loop().time() - began)
        finally:
            ended(report)

    def final_encoding(self, peer: NodeId, before: int = 0) -> Encoding:
        """Return the encoding of an exchange after this node's last step. before: such ones with `peer` in a row."""
        return self._codings.choose_final(peer, self._engine.elements, before)

    async def _instead_of_exchange(self, member: Member) -> Outcome | None:
        """Compare this node's model with a neighbor's; return why no exchange should follow, or None."""
        if self._compare is None:
            return None
        loop, stage = asyncio.get_running_loop(), self.stage
        began = loop.time()
        found = await self._compare(member.id, call_address(member))
        if found is not None:
            self._unanswered.discard(member.name)
        # This node ends, or trains again; or a peer's exchange has moved the model, so the distance is out of date.
        if self._closed or not self.resting or self._agreement.moved_since(began):
            return Outcome.DECLINED
        if found is None and member.name not in self._unanswered:
            self._unanswered.add(member.name)
            return Outcome.UNREACHABLE
        if found is not None and MARGIN * found.distance <= self._agreement.limit(self._diameter):
            self._on_close()
            return Outcome.CLOSE
        if found and stage == self.stage and self._sweeps.waits_for(found.stage, loop.time(), self._exchange_s):
            return Outcome.CLOSE  # to the policy: ask ever less often, as the partner will call
        if self._engine.one_at_a_time and self._engine.inbound:
            return Outcome.DECLINED
        return None if self._engine.may_exchange_with(member.id) else Outcome.UNREACHABLE
