"""Decide with which neighbors this node exchanges, and when.

Connects the policy (`core.algorithms`), the topology and the exchange engine.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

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
from adpsgd_node.core.gain.rule import OuterRule
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.relay import call_address, callees
from adpsgd_node.core.topology import Reach, Split, Topology, metropolis_weight, reach, split
from adpsgd_node.core.topology.graphs import Complete
from adpsgd_node.daemon.config.settings import ExchangeConfig, PairingName
from adpsgd_node.daemon.exchange.exchange_context import Ending, Neighborhood, Schedule
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.frequency import Frequency
from adpsgd_node.daemon.exchange.throttle import UNLIMITED
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import NodeId
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

NOWHERE = Reach((), 0, ())
"""The reach of a node without a model."""
NO_SPLIT = Split(frozenset(), ())
"""Every node may start exchanges."""


class GossipDriver:
    """Starts one node's exchanges."""

    def __init__(
        self,
        identity: NodeId,
        config: ExchangeConfig,
        topology: Topology,
        engine: ExchangeIO,
        tasks: Tasks,
        live: Callable[[], Sequence[Member]],
        rng: random.Random,
        schedule_of: Callable[[Callable[[str], None]], Schedule] = lambda _: Schedule(),
        turn: Callable[[], Awaitable[None]] = UNLIMITED.turn,
        frequency: Frequency | None = None,
    ) -> None:
        """`schedule_of` creates the algorithm's schedule from a function that starts an exchange with a neighbor.

        `turn` waits until an exchange may start.
        """
        self.neighbors: tuple[str, ...] = ()
        """Names of this node's neighbors in the topology, sorted; empty while this node has no model."""
        self.identity = identity
        self.members: dict[str, Member] = {}
        """The live members, by name."""
        self.outbound_only: frozenset[str] = frozenset()
        """Nodes that hold the model and to which no other node can connect."""
        self.reach = NOWHERE
        """The topology around this node."""
        self.activity = Activity.STOPPED
        self.all_stopped_since = math.inf
        """Event-loop time when all nodes had stopped making steps, as far as known here; infinite: some still do."""
        self.closed = False
        self.ending = Ending()
        """Directs the exchanges while this node makes no steps."""
        self.frequency = frequency or Frequency(config, rng)
        self._config = config
        self._topology = topology
        self._engine = engine
        self._tasks = tasks
        self._live = live
        self._codings = EncodingChooser(config.codec)
        self._fraction = config.exchange_fraction
        self._turn = turn
        self._posted = Activity.STOPPED
        """The activity that schedule and policy know."""
        self._run_steps = 0
        """Steps that all nodes together have made, as far as known here."""
        self._names: tuple[str, ...] = ()
        """Names of the nodes that hold the model and have a place in the topology."""
        self._training: list[Member] = []
        """The members that make steps."""
        self._relayed = False
        """Whether outbound-only nodes can call each other through a relay."""
        self._split = NO_SPLIT
        """With bipartite pairing: which nodes start exchanges, and which only answer them."""
        self._weights: dict[str, float] | None = None
        """Weights of the neighbors; computed when the schedule first asks for them."""
        self._log = EventLog("gossip")
        self._policy: Driver[Event, StartExchange] = Driver(
            AdPsgd(exchanges_per_step=self.frequency.at_once, rng=rng), self._start
        )
        self._schedule = schedule_of(self._open)

    def close(self) -> None:
        """Start no more exchanges."""
        self.closed = True
        self._policy.close()
        self._schedule.close()

    def members_changed(self) -> None:
        """Recompute the topology from the members that hold the model, and update policy and schedule."""
        live = self._live()
        holders = [member for member in live if member.phase in HOLDING]
        names = self._topology.placed([member.name for member in holders])
        outbound_only = frozenset(member.name for member in holders if member.outbound_only)
        relayed = bool(callees(live))
        before, self.members = self.members, {member.name: member for member in live}
        self._training = [member for member in holders if member.phase is Phase.TRAINING]
        if (names, outbound_only, relayed) != (self._names, self.outbound_only, self._relayed):
            self._names, self.outbound_only, self._relayed = names, outbound_only, relayed
            self._update_topology()
        for name in self.neighbors:
            if name in before and before[name].id != self.members[name].id:
                self._policy.post(NeighborRenewed(name))
                self._schedule.neighbor_restarted(name)
        self.check_all_stopped()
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
            never_called=frozenset(name for name in weights if not self.may_call(name)),
        )

    def _update_policy_neighbors(self) -> None:
        """Update the neighbors with which the policy may start exchanges."""
        candidates = () if self._only_answers() else self.neighbors
        called = (name for name in candidates if self.may_call(name) and not self._quarantined(name))
        self._policy.post(NeighborsChanged(tuple(called)))

    def _only_answers(self) -> bool:
        """Return whether this node only answers exchanges, as half of the nodes do with bipartite pairing.

        Once no node makes steps any more, all start exchanges. Two neighbors agree only when both have measured that
        their models are close. A node that only answered would have to wait until neighbors which are done already
        happen to choose it.
        """
        active = self._split.active
        if not active or self.identity.name in active or self._never_called():
            return False
        return self.activity is not Activity.SETTLING or not self.all_stopped()

    @property
    def round(self) -> int:
        """Number of the present round of D-PSGD; 0: none."""
        return self._schedule.round

    def admission(self, peer: NodeId, round_: int) -> AbstractAsyncContextManager[bool]:
        """Return a context in which to run a peer's exchange; entering it waits until the schedule allows that."""
        self.frequency.answered()
        return self._schedule.admission(peer, round_)

    def share(self, peer: NodeId) -> float:
        """Return the scale of the deltas exchanged with a peer: 1 moves both models to the middle."""
        return self._schedule.share(peer) if self.activity is Activity.STEPPING else 1.0

    @property
    def problem(self) -> str:
        """Return which nodes cannot reach agreement with this one, or why pairing is not as configured; else empty."""
        topology = choice(self._config.topology)
        if not any(self.holders(HOLDING - {Phase.FINISHED})):
            return ""  # nobody averages any more, and the first nodes have left
        if self.reach.cut_off:
            return (
                f"{self.identity.name} and {join_names(self.reach.cut_off)} never average their models: they run "
                "with --outbound-only, so they cannot connect to each other, and no running node can relay between "
                "them. Start one more node, without --outbound-only"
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
        own, before = self.identity.name, self.problem
        holding = own in self._names
        self.reach = self._reach_of(own) if holding else NOWHERE
        if not self.neighbors:
            self.frequency.restart()
        self.neighbors = self.reach.neighbors
        self.ending.topology_changed(self._names, complete=isinstance(self._topology, Complete))
        bipartite = holding and self._config.pairing is PairingName.BIPARTITE
        self._split = split(self._topology, self._names) if bipartite else NO_SPLIT
        self._weights = None
        if self.problem and not before:
            self._log.warning(self.problem)

    def _never_called(self) -> list[str]:
        """Return the outbound-only nodes that would start no exchanges with bipartite pairing, and so have none."""
        active = self._split.active
        return sorted(self.outbound_only.intersection(self._names) - active) if active else []

    def _weight(self, name: str) -> float:
        """Return a neighbor's Metropolis weight, which depends on how many neighbors both nodes have."""
        return metropolis_weight(len(self.neighbors), len(self._reach_of(name).neighbors))

    def _reach_of(self, name: str) -> Reach:
        """Return the topology around a node that holds the model."""
        return reach(self._topology, self._names, name, self.outbound_only, relayed=self._relayed)

    def may_call(self, name: str) -> bool:
        """Return whether this node can call a neighbor: two outbound-only neighbors do so through a relay."""
        return name not in self.outbound_only or self.identity.name in self.outbound_only

    def _opens(self, name: str) -> bool:
        """Return whether this node, and not the neighbor, starts the exchanges between them."""
        own = self.identity.name
        if (own in self.outbound_only) != (name in self.outbound_only):  # only one of the two can be called
            return own in self.outbound_only
        return opens(own, name)

    def act(self, activity: Activity) -> None:
        """Set this node's activity, which determines when exchanges start. SETTLING: it has made its last step."""
        if activity is Activity.STEPPING and self.activity is not activity:
            self.frequency.restart()
        self.activity = activity
        self._engine.one_at_a_time = activity is Activity.SETTLING
        if activity is Activity.SETTLING:
            self._engine.set_outer_rule(OuterRule())
        self.check_all_stopped()
        if self._split.active:
            self._update_policy_neighbors()
        self._post_activity()

    def set_outer_rule(self, rule: OuterRule) -> None:
        """Set the rule of outer steps. They end with the script's last step, as the models then have to agree."""
        if self.activity is Activity.STEPPING:
            self._engine.set_outer_rule(rule)

    @property
    def _present(self) -> Activity:
        """This node's activity; FOLLOWING if it has made its last step while others still train."""
        others_train = self.activity is Activity.SETTLING and self.all_stopped_since == math.inf
        return Activity.FOLLOWING if others_train else self.activity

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
            self._count((steps - before) / max(1, training))

    def stepped(self, steps: int, step: int) -> None:
        """Handle that the trainer has made `steps` more steps.

        step: the one after which the trainer waits for a round; 0: it does not wait.
        """
        self._count(steps)
        if step:
            self._schedule.stepped(step)

    def exchange_early(self) -> bool:
        """Start an exchange without waiting for a step; return False if this node starts none at present."""
        if starts := self.steps_until_exchange is not None:
            self._policy.post(Stepped(1))
        return starts

    def _count(self, steps: float) -> None:
        """Count steps toward the next exchange. The policy hears of them only when one is due."""
        if due := self.frequency.stepped(steps):
            self._policy.post(Stepped(due))

    @property
    def steps_until_exchange(self) -> int | None:
        """After how many more steps `stepped` must be called for the next exchange; None: this node starts none."""
        return self.frequency.steps_left if self.neighbors and self.activity is Activity.STEPPING else None

    def note(self, report: ExchangeReport) -> None:
        """Record an exchange, of either role."""
        if report.moved:
            self.ending.averaged(report)
        if report.moved and self.activity is Activity.STEPPING:
            self.frequency.averaged(self._engine.elements, report.bytes_sent)
        if report.role is Role.RESPONDER and report.outcome is Outcome.PARTIAL:
            self._schedule.parameters_refused(report.peer.name)

    @property
    def resting(self) -> bool:
        """Whether this node has a model and makes no steps."""
        return self.activity in (Activity.SETTLING, Activity.IDLE)

    def all_stopped(self) -> bool:
        """Return whether every node with a model has made its last step, as far as known here."""
        return all(self._engine.quarantine_of(member.id) for member in self._training)

    def check_all_stopped(self) -> bool:
        """Return whether all nodes, including this one, have stopped making steps; record since when."""
        stopped = self.activity is Activity.SETTLING and self.all_stopped()
        if not stopped:
            self.all_stopped_since = math.inf
        elif self.all_stopped_since == math.inf:
            self.all_stopped_since = asyncio.get_running_loop().time()
        return stopped

    def holders(self, phases: Collection[Phase] = HOLDING) -> Iterator[Member]:
        """Yield the live members in these phases, without those in quarantine, as nobody waits for these."""
        return (m for m in self._live() if m.phase in phases and not self._engine.quarantine_of(m.id))

    def set_due(self, names: tuple[str, ...]) -> None:
        """Set the neighbors to call once no node makes steps any more."""
        self._policy.post(Due(names))
        self._update_activity()

    @property
    def blocked_neighbors(self) -> tuple[str, ...]:
        """Return all neighbors if exchanges with every one of them are paused, by either side; else nothing."""
        return self.neighbors if all(map(self.paused, self.neighbors)) else ()

    def paused(self, name: str) -> bool:
        """Return whether exchanges with a neighbor are paused, by either side."""
        return self._engine.paused_with(self.members[name].id)

    def _quarantined(self, name: str) -> bool:
        """Return whether this node has paused exchanges with a neighbor."""
        return name in self.members and bool(self._engine.quarantine_of(self.members[name].id))

    def _start(self, action: StartExchange) -> None:
        """Start an exchange for the policy, and report its end to the policy."""
        failed = self.ending.attempt()

        def ended(report: ExchangeReport) -> None:
            if report.outcome in FAILURES:
                failed()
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
            member = self.members.get(name)
            if member is None or not self.may_call(name) or self.closed or self.activity is Activity.STOPPED:
                return
            if not self._engine.may_exchange_with(member.id):
                return
            began, address = asyncio.get_running_loop().time(), call_address(member)
            if self.resting and (outcome := await self.ending.instead_of_exchange(member, address)):
                report = replace(report, outcome=outcome, seconds=asyncio.get_running_loop().time() - began)
                return
            if self._present is Activity.SETTLING:
                coding, fraction = self.final_encoding(member.id, self.ending.in_a_row(member.id)), 1.0
            else:
                allowed, fraction = self.frequency.allowance(local=self._engine.is_local(member.id)), self._fraction
                coding = self._codings.choose(member.id, self._engine.elements, most_bytes=allowed)
            report = await self._engine.initiate(member.id, address, coding, fraction=fraction)
            if report.outcome is Outcome.COMPLETE:
                self._codings.measured(member.id, coding, report.transfer_s)
            elif report.outcome is Outcome.DECLINED:  # the comparison before it counts, too
                report = replace(report, seconds=asyncio.get_running_loop().time() - began)
        finally:
            ended(report)

    def final_encoding(self, peer: NodeId, before: int = 0) -> Encoding:
        """Return the encoding of an exchange after this node's last step. before: such ones with `peer` in a row."""
        return self._codings.choose_final(peer, self._engine.elements, before)
