"""Keep stale models out of exchanges, and replace this node's model with a peer's if it is stale itself.

A model is *stale* if its node was away for much of the run, and hardly trained meanwhile (`core.age`). Averaging with
such a model would set the others back. The node learns of this from a peer, and copies that peer's model while its own
script trains on.

With `--leave-out-outliers`, a node whose loss stays too high is kept out of exchanges as well. It copies the run's
model at the end.
"""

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
"""Longest wait for broken exchanges to be reconciled before the model is copied."""
LOG_AGAIN_S = 600.0


class Renewal:
    """Tracks whether this node's model or a peer's is stale, and replaces this node's model when it is."""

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
        """Begin to track the models' ages.

        `enabled` says whether the algorithm lets nodes train on without each other. Otherwise no model can become
        stale.
        """
        self.ages = Ages(membership.swim.self_member.id, membership.swim.progress)
        self.left_out = False
        """Whether this node has stopped training and exchanging because its loss is too high. It copies the run's model
        at the end."""
        self.on_probation = False
        """Whether this node has joined a run but does not exchange yet, because its loss may turn out to be too
        high."""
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
        """Whether this node's model must not reach other nodes at present.

        That is so while the model is to be replaced, while the node is on probation, and from a `load_state_dict` of
        the script until its next step, as the loaded model may not be the run's.
        """
        model_buffer = self._engine.model_buffer
        loading = model_buffer is not None and bool(model_buffer.header.loading)
        return self.outdated or (self._enabled and (self.on_probation or loading))

    def took_model(self, checkpoint: Manifest | None = None) -> None:
        """Record that this node has got the run's model. `checkpoint` is given if the model comes from a checkpoint."""
        self.ages.took_model()
        if checkpoint is not None and self._enabled:
            self.ages.resumed(checkpoint.progress, {hint.name for hint in checkpoint.members})
        if self._enabled:
            self.ages.note_members(self._swim.live(), asyncio.get_running_loop().time())

    def member_changed(self, member: Member) -> None:
        if self._enabled:
            self.ages.member_changed(member, self._swim.live(), asyncio.get_running_loop().time())

    def staleness(self, peer: NodeId) -> Staleness:
        """Return the thresholds below which a peer's model is stale; `FRESH` if the peer has not missed much."""
        return self.ages.of(peer, asyncio.get_running_loop().time())

    def stale_peers(self) -> StalePeers:
        """Return the peers that are away or stale, for a node that copies this node's model."""
        return self.ages.stale_peers(asyncio.get_running_loop().time())

    def why_shut_out(self, peer: NodeId) -> str:
        """Return why this node does not exchange with a peer; empty unless the peer is stale and may stay so.

        A stale peer normally copies a model by itself. A peer of an earlier version cannot, and must be restarted.
        """
        contact = self._swim.contacts.of(peer)
        if (contact and contact.report and contact.report.renews) or self.staleness(peer) == FRESH:
            return ""
        if contact is None:  # as in a large run: whether it can copy a model is not known yet
            return f"{peer.name} was away for much of the run, and has not called this node since"
        return f"{peer.name} was away for much of the run: restart {peer.name}, so that it copies the run's model"

    def judge(self, open_: Open) -> Decline | None:
        """Return a `Decline` for a peer's request to exchange if either model is stale; None if neither is.

        If the request shows that this node's model is the stale one, this also starts to copy the peer's model.
        """
        peer, now = open_.initiator, asyncio.get_running_loop().time()
        self._swim.progress.hear(open_.progress)
        if self.ages.refuses(peer, open_.copied, now):
            if open_.copied:  # only a peer that can copy a model sets this field
                return Decline(DeclineReason.STALE, f"the model of {peer.name} has missed much of the run")
            if self._once.due(peer, now):
                self._log.warning(f"this node does not average with an old model: {self.why_shut_out(peer)}")
            return Decline(DeclineReason.QUARANTINED, self.why_shut_out(peer))
        if self.ages.is_stale(open_.staleness):
            self.renew(peer)
            return Decline(DeclineReason.BUSY, f"{open_.responder.name} is copying the run's model")
        return None

    def renew(self, donor: NodeId) -> None:
        """Start to copy the model of `donor`, the peer that has found this node's model stale."""
        donors = [peer for peer in self._membership.peers() if peer.id == donor]
        if donors and self._enabled and not (self.outdated or self._engine.stopping):
            self._log.info(
                f"this node was away for much of the run, so it copies the model of {donor.name} before it averages "
                "again; its own steps since then are dropped"
            )
            self._copying = True
            self._tasks.start("copy the run's model", self._copy(donors))

    def end_probation(self) -> None:
        """Let this node exchange, if it was waiting for the check of its loss."""
        if self.on_probation:
            self.on_probation = False
            self._watch.notify()

    def leave_out(self) -> None:
        """Keep this node out of exchanges, because its loss is too high, and break off those that are running."""
        self.left_out = True
        self._engine.break_off()

    async def before_end(self, target_reached: Callable[[], bool]) -> None:
        """Wait until this node has a model that may take part in the final averaging, or until the node leaves.

        A copy that is under way is awaited. A node that was left out copies a model once the others have stopped
        training; if no peer has a usable model, it keeps its own.
        """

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
        """Break off and reconcile open exchanges, then replace this node's model with that of the donors.

        If the copy fails, the model stays stale, and the next peer that finds it so causes another attempt.
        """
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
        """Set a chunk to `values` by adding the difference as a delta.

        The script is still training, so the change must reach its model in the same way as the delta of an exchange.
        """
        if model_buffer is self._engine.model_buffer:
            delta = values - model_buffer.read_view(chunk, np.empty_like(values))
            model_buffer.add_delta_in_place(chunk, lambda received: np.add(received, delta, out=received))
