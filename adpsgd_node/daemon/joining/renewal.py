"""Keep stale models out of exchanges, and replace this node's own by a copy of the run's while its script trains on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import numpy as np

from adpsgd_node.checkpoint.manifest import Manifest
from adpsgd_node.core.age import FRESH, Ages, Staleness, StalePeers
from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Open
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.daemon.exchange.exchange_context import wait_for_recent_parameters
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.joining.fetch import Fetcher
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.node_state import Problem

RECONCILE_S = 10.0
"""Longest wait for open exchanges before the copy."""
LOG_AGAIN_S = 600.0


class Renewal:
    """The age of one node's model, and of its peers' models."""

    def __init__(
        self,
        membership: MembershipIo,
        engine: ExchangeIO,
        fetcher: Fetcher,
        tasks: Tasks,
        watch: Watch,
        *,
        enabled: bool,
    ) -> None:
        """enabled: whether nodes go on without each other. In other algorithms no model gets old."""
        self.ages = Ages(membership.swim.self_member.id, membership.swim.progress)
        self.left_out = False
        """Whether this node trains and exchanges no more, until it copies the run's model at the end."""
        self.on_probation = False
        """Whether this node has joined a run and does not exchange yet, as its loss may turn out to be too high."""
        self._copying = False
        self._enabled = enabled
        self._membership = membership
        self._swim = membership.swim
        self._engine = engine
        self._fetcher = fetcher
        fetcher.on_stale = self.ages.inherit
        self._tasks = tasks
        self._watch = watch
        self._log = EventLog("renew")
        self._once = OncePer(LOG_AGAIN_S)

    @property
    def outdated(self) -> bool:
        """Whether this node's model is to be replaced by a peer's."""
        return self._copying or self.left_out

    @property
    def held(self) -> bool:
        """Whether this node's model must not reach others at present."""
        model_buffer = self._engine.model_buffer
        loading = model_buffer is not None and bool(model_buffer.header.loading)
        return self.outdated or (self._enabled and (self.on_probation or loading))

    def took_model(self, checkpoint: Manifest | None = None) -> None:
        """Note that this node has got a model. checkpoint: where that comes from."""
        self.ages.took_model()
        if checkpoint is not None and self._enabled:
            self.ages.resumed(checkpoint.progress, {hint.name for hint in checkpoint.members})
        if self._enabled:
            self.ages.note_members(self._swim.live(), asyncio.get_running_loop().time())

    def member_changed(self, member: Member) -> None:
        if self._enabled:
            self.ages.member_changed(member, self._swim.live(), asyncio.get_running_loop().time())

    def staleness(self, peer: NodeId) -> Staleness:
        return self.ages.of(peer, asyncio.get_running_loop().time())

    def stale_peers(self) -> StalePeers:
        return self.ages.stale_peers(asyncio.get_running_loop().time())

    def why_shut_out(self, peer: NodeId) -> str:
        """Return why this node does not exchange with a stale peer that cannot copy a model; empty for any other."""
        contact = self._swim.contacts.of(peer)
        if (contact and contact.report and contact.report.renews) or self.staleness(peer) == FRESH:
            return ""
        if contact is None:  # as in a large run: whether it can copy a model is not known yet
            return f"{peer.name} was away for much of the run, and has not called this node since"
        return f"{peer.name} was away for much of the run: restart {peer.name}, so that it copies the run's model"

    def judge(self, open_: Open) -> Decline | None:
        """Return the answer to an exchange if one of the two models is stale; if it is this node's, replace it."""
        peer, now = open_.initiator, asyncio.get_running_loop().time()
        self._swim.progress.hear(open_.progress)
        if self.ages.refuses(peer, open_.copied, now):
            if open_.copied:
                return Decline(DeclineReason.STALE, f"the model of {peer.name} has missed much of the run")
            if self._once.due(peer, now):
                self._log.warning(f"this node does not average with an old model: {self.why_shut_out(peer)}")
            return Decline(DeclineReason.QUARANTINED, self.why_shut_out(peer))
        if self.ages.is_stale(open_.staleness):
            self.renew(peer)
            return Decline(DeclineReason.BUSY, f"{open_.responder.name} is copying the run's model")
        return None

    def renew(self, donor: NodeId) -> None:
        """Begin to copy the model of the peer that has found this node's stale."""
        donors = [peer for peer in self._membership.peers() if peer.id == donor]
        if donors and self._enabled and not (self.outdated or self._engine.stopping):
            self._log.info(
                f"this node was away for much of the run, so it copies the model of {donor.name} before it averages "
                "again; its own steps since then are dropped"
            )
            self._copying = True
            self._tasks.start("copy the run's model", self._copy(donors))

    def end_probation(self) -> None:
        if self.on_probation:
            self.on_probation = False
            self._watch.notify()

    def leave_out(self) -> None:
        self.left_out = True
        self._engine.break_off()

    async def before_end(self, target_reached: Callable[[], bool]) -> None:
        """Return once this node has a model with which it may end the run, or leaves."""

        def others_stopped() -> bool:
            return target_reached() or all(peer.phase is not Phase.TRAINING for peer in self._sound())

        while not self._engine.stopping and self.outdated:
            if not self._copying and others_stopped():
                self._copying = self.left_out = bool(donors := self._sound())
                if donors:
                    self._tasks.start("copy the run's model", self._copy(donors))
            await self._watch.until(
                lambda: self._engine.stopping or not self.outdated or (not self._copying and others_stopped())
            )

    def _sound(self) -> list[Member]:
        """Return the peers with a model whose loss is not too high."""
        contacts = ((peer, self._swim.contacts.of(peer.id)) for peer in self._membership.peers())
        kinds = ((peer, each.report.problem_kind if each and each.report else "") for peer, each in contacts)
        return [peer for peer, kind in kinds if peer.phase in HOLDING and kind != Problem.LOSS]

    async def _copy(self, donors: Sequence[Member]) -> None:
        """Reconcile open exchanges, and replace the model. If that fails, the next peer finds it stale again."""
        model_buffer = self._engine.model_buffer
        assert model_buffer is not None, "only a model can be stale"
        try:
            self._engine.break_off()
            await self._engine.wait_until_quiet(RECONCILE_S)
            await wait_for_recent_parameters(model_buffer)
            await self._fetcher.fetch(
                donors, model_buffer, lambda chunk, values: self._store(model_buffer, chunk, values)
            )
            if model_buffer is self._engine.model_buffer:
                model_buffer.header.copies += 1
            self.took_model()
            self.left_out = False
        except (TransportError, WireError, TimeoutError) as error:
            self._log.warning("could not copy the run's model; this node tries again", cause=error)
            await asyncio.sleep(1.0)  # the donor may be gone, which membership has yet to notice
        finally:
            self._copying = False
            self._watch.notify()

    def _store(self, model_buffer: ModelBuffer, chunk: int, values: Vector) -> None:
        """Give a chunk these values by a delta, which reaches the model as that of an exchange does."""
        if model_buffer is self._engine.model_buffer:
            delta = values - model_buffer.read_view(chunk, np.empty_like(values))
            model_buffer.add_delta_in_place(chunk, lambda received: np.add(received, delta, out=received))
