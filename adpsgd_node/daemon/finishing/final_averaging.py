"""Average the models after the last step, until each is within the tolerance of its neighbors' models.

`GossipDriver` still starts the exchanges. `FinalAveraging` names the neighbors that are due, compares two models before
they are sent, and tracks how far apart they can be. `core/ending/agreement.py` has the rules.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.ending import agreement
from adpsgd_node.core.ending.agreement import MARGIN, STILL, Agreement
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership.member import Member, Phase
from adpsgd_node.daemon.exchange.comparison import Finding
from adpsgd_node.daemon.exchange.exchange_context import Ending
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.ids import Address, NodeId


class FinalAveraging(Ending):
    """One node's part in the final averaging. It makes itself the `ending` of its `GossipDriver`."""

    def __init__(
        self,
        gossip: GossipDriver,
        engine: ExchangeIO,
        tolerance: float,
        compare: Callable[[NodeId, Address], Awaitable[Finding | None]] | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        """`compare` returns None if the peer did not answer in time.

        `on_close` is called whenever a comparison makes an exchange unnecessary.
        """
        self.late_differences = 0
        """Number of exchanges that found two models apart although both nodes had made their last step."""
        self.measured = 0
        """Number of comparisons that told another distance than the last one with that neighbor."""
        self._gossip = gossip
        self._engine = engine
        self._compare = compare
        self._on_close = on_close
        self._agreement = Agreement(tolerance)
        self._sweeps = agreement.Sweeps()
        self._partners: tuple[str, ...] = ()
        """This node's partner in each stage; empty if the topology is not complete."""
        self._last_distances: dict[str, float] = {}
        self._in_a_row: dict[NodeId, int] = {}
        """The latest partner, and the number of exchanges with it since one with another."""
        self._averaged_with: set[str] = set()
        """The peers with which this node has made a complete exchange after the run's last step."""
        self._exchange_s = 0.0
        """Duration of the latest exchange."""
        self._unanswered: set[str] = set()
        """Neighbors that did not answer their last comparison in time. After a second time, models are exchanged."""
        gossip.ending = self

    @property
    def stage(self) -> int:
        """The stage at which this node is; 0: no node needs to wait for it."""
        return self._sweeps.stage if self._gossip.activity is Activity.SETTLING and self._partners else 0

    def compared(self, peer: str, distance: float, began: float) -> None:
        """Record how far a peer's model is, from a comparison that began at this event-loop time."""
        if began >= self._gossip.all_stopped_since and math.isfinite(distance):
            self.measured += distance != self._last_distances.get(peer)
            self._last_distances[peer] = distance
            self._agreement.compared(peer, distance, began=began)

    def far_neighbors(self) -> list[str]:
        """Return the names of neighbors whose models are not known to be within the tolerance, and of nodes that this
        one cannot reach over any path; make the policy exchange with the next of these neighbors.
        """
        stopped = self._gossip.check_all_stopped()
        if not stopped:
            self._agreement.reset()
            self._in_a_row, self._averaged_with = {}, set()
            self._sweeps = agreement.Sweeps()
        far = self._agreement.far(self._edges(), self._diameter)
        self._gossip.set_due(self._due(far) if stopped else ())
        return [*far, *self._gossip.reach.cut_off]

    def consensus_bound(self) -> float:
        """Return the upper bound of the relative distance to any neighbor's model; infinite if none is known."""
        if self._gossip.reach.cut_off or self._gossip.blocked_neighbors:
            return math.inf
        return self._agreement.widest(self._edges())

    def _edges(self) -> list[str]:
        """Return the neighbors to which this node's model must be close: its partners, and those that it has met.

        Without partners, or if exchanges with one of them are paused, all neighbors with which they are not.
        """
        names: Sequence[str] = self._gossip.neighbors
        if self._partners and not any(map(self._gossip.paused, self._partners)):
            names = sorted({*self._partners, *self._agreement.met}.intersection(names))
        return [name for name in names if not self._gossip.paused(name)]

    @property
    def _diameter(self) -> int:
        """Upper bound of the hops between two nodes over the `_edges` of all."""
        hops_per_stage = 2 if len(self._gossip.outbound_only) > 1 else 1
        return len(self._partners) * hops_per_stage or self._gossip.reach.diameter_bound

    def _due(self, far: Sequence[str]) -> tuple[str, ...]:
        """Return the neighbors to call, of which these may be too far: the partner of the next stage, else any."""
        gossip = self._gossip
        called = tuple(name for name in far if gossip.may_call(name))
        if partner := self._sweeps.advance(self._partners, called):
            return (partner,)
        if called or gossip.identity.name not in gossip.outbound_only:
            return called
        # Neighbors cannot ask for this node's model. One whose partner is in quarantine must meet it, too.
        edges = self._edges()
        waiting = [n for n in gossip.neighbors if gossip.members[n].phase is Phase.SETTLING and not gossip.paused(n)]
        return (*(name for name in waiting if name in edges), *[name for name in waiting if name not in edges][:1])

    # What `GossipDriver` calls

    def topology_changed(self, names: Sequence[str], *, complete: bool) -> None:
        gossip = self._gossip
        own, neighbors = gossip.identity.name, gossip.neighbors
        has_partners = complete and neighbors
        self._partners = agreement.partners(names, own, neighbors, gossip.outbound_only) if has_partners else ()
        self._sweeps = agreement.Sweeps()

    def attempt(self) -> Callable[[], None]:
        sweeps, stage = self._sweeps, self.stage

        def failed() -> None:
            if self._sweeps is sweeps and stage == self.stage > 0:
                sweeps.skip()
                self.far_neighbors()

        return failed

    async def instead_of_exchange(self, member: Member, address: Address) -> Outcome | None:
        # Beside large idle tensors, the trained ones seem close whatever their values are. Their exchange is cheap.
        if self._compare is None or (self._engine.is_mostly_idle and member.name not in self._averaged_with):
            return None
        loop, stage = asyncio.get_running_loop(), self.stage
        began = loop.time()
        found = await self._compare(member.id, address)
        if found is not None:
            self._unanswered.discard(member.name)
        # This node ends, or trains again; or a peer's exchange has moved the model, so the distance is out of date.
        if self._gossip.closed or not self._gossip.resting or self._agreement.moved_since(began):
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

    def in_a_row(self, peer: NodeId) -> int:
        return self._in_a_row.get(peer, 0)

    def averaged(self, report: ExchangeReport) -> None:
        self._exchange_s = report.seconds
        if self._gossip.activity is not Activity.SETTLING:
            return
        # An exchange that began earlier measured chunks that have been trained since, so its distance is no bound.
        now = asyncio.get_running_loop().time()
        began = now - report.seconds
        complete = report.outcome is Outcome.COMPLETE and began >= self._gossip.all_stopped_since
        self._agreement.exchanged(
            report.peer.name,
            report.distance,
            began=began,
            now=now,
            distance_after=report.distance_after if complete and report.exact else None,
        )
        if complete:
            self._averaged_with.add(report.peer.name)
        self._in_a_row = {report.peer: self.in_a_row(report.peer) + 1} if complete else {}
        self.late_differences += not report.distance <= STILL  # also counts a distance of NaN
