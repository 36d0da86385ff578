"""Keep stale models out of exchanges, and replace this node's model with a peer's if it is stale itself.

A model is *stale* if its node was away for much of the run, and hardly trained meanwhile (`core.age`). Averaging with
such a model would set the others back. The node learns of this from a peer, and copies that peer's model while its own
script trains on.

With `--leave-out-outliers`, a node whose loss stays too high is kept out of exchanges as well. It copies the run's
model at the end.

A node whose model has NaN or infinite values copies a peer's model, too (`repair`). And if a script reloads earlier
weights after a jump of its loss, and its node has averaged the ruined weights with a peer's, the whole run *rolls
back*: each model that was copied before that moment counts as stale. Otherwise the next exchange would bring half of
the damage back. Nodes that copy a model pass this on. If several scripts roll back, the last one prevails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import numpy as np

from adpsgd_node.checkpoint.manifest import Manifest
from adpsgd_node.core.age import FRESH, MAX_PASSED_ON, Ages, Staleness, StalePeers
from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Open, Outcome
from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.daemon.exchange.exchange_context import wait_for_recent_parameters
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.joining.fetch import Fetcher
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.rank_memory import RECORDS
from adpsgd_node.telemetry.log import EventLog, RetryLog
from adpsgd_node.telemetry.node_state import Problem

LOG_AGAIN_S = 30.0
RECONCILE_S = 10.0
"""Longest wait for broken exchanges to be reconciled before the model is copied."""
MAX_REPAIRS = 3
"""Most times that a node replaces a model with NaN. If NaN keeps coming back, the user has to remove its cause."""
ANY_SAMPLES = (1 << 62) + 1
"""`Staleness.trained_below` of a rollback: no training makes up for it. No other verdict has this value."""


class Renewal:
    """Tracks whether this node's model or a peer's is stale, and replaces this node's model when it is."""

    def __init__(
        self,
        membership: MembershipIo,
        engine: ExchangeIO,
        fetcher: Fetcher,
        tasks: Tasks,
        watch: Watch,
        is_stepping: Callable[[], bool],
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
        self._earlier: set[NodeId] = set()
        """The nodes of an earlier start of the run, until this node has copied the model of one of them."""
        self._repairs = 0
        self._rolled_back = 0
        """`Ages.copied` of the node that last rolled the run back, as of that moment; 0: no rollback is known."""
        self._exchanged_step = self._loaded_step = 0
        """The trainer's step at the last complete exchange, and the last `Header.loaded_step` that was handled."""
        self._release_step = 0
        """The step from which no rank reads the model buffer's `replacement` any more; 0: it takes no memory."""
        self._is_stepping = is_stepping
        self._enabled = enabled
        self._membership = membership
        self._swim = membership.swim
        self._engine = engine
        self._fetcher = fetcher
        fetcher.on_stale = self._inherit
        self._tasks = tasks
        self._watch = watch
        self._log = EventLog("renew")
        self._copies = RetryLog(self._log, LOG_AGAIN_S)

    @property
    def outdated(self) -> bool:
        """Whether this node's model is to be replaced by a peer's."""
        return self._copying or self.left_out

    @property
    def held(self) -> bool:
        """Whether this node's model must not reach other nodes at present.

        That is so while the model is to be replaced, while the node is on probation, and from a `load_state_dict` of
        the script until its next step, as the loaded model may not be the run's. After a rollback, it lasts until
        `follow_trainer` has handled that.
        """
        model_buffer = self._engine.model_buffer
        loading = model_buffer is not None and bool(model_buffer.header.loading)
        return self.outdated or (self._enabled and (self.on_probation or loading or self._has_reloaded()))

    @property
    def can_repair(self) -> bool:
        """Whether `repair` would begin to copy a model at once."""
        return self._enabled and self._repairs < MAX_REPAIRS and bool(self._sound())

    def exchanged(self, report: ExchangeReport) -> None:
        """Record an exchange that has moved this node's model."""
        self.ages.exchanged()
        if report.outcome is Outcome.COMPLETE and (model_buffer := self._engine.model_buffer) is not None:
            self._exchanged_step = model_buffer.header.step - report.steps_during

    def follow_trainer(self) -> None:
        """Roll the run back if the script has done so, and free the memory of a model that the trainer has loaded."""
        if (model_buffer := self._engine.model_buffer) is None:
            return
        header = model_buffer.header
        if 0 < self._release_step <= header.step and not self._copying:
            self._release_step = 0
            for chunk in range(len(model_buffer.layout.chunks)):
                model_buffer.release_pages(model_buffer.replacement, chunk)
        # If only no-op steps have followed the reload, the trainer publishes the weights when it stops.
        if self._has_reloaded() and (not self._is_stepping() or model_buffer.has_published_load()):
            self._loaded_step = header.loaded_step
            # Peers that have not averaged with the ruined model may well be sound, and are not set back.
            if self._enabled and not self.outdated and self._exchanged_step >= header.jumped_step:
                self._log.notice(
                    "the script has reloaded earlier weights after a jump of its loss. Other nodes have averaged with "
                    "the weights that it has dropped, so they copy this node's model"
                )
                self.took_model()
                self._rolled_back = self.ages.copied
            else:
                self.ages.copied += 1  # shows peers that have refused the ruined model that this is another one
            self._watch.notify()

    def _has_reloaded(self) -> bool:
        """Return whether the script has reloaded weights after a jump, and `follow_trainer` has yet to handle that."""
        header = None if self._engine.model_buffer is None else self._engine.model_buffer.header
        return header is not None and header.jumped_step > 0 and header.loaded_step != self._loaded_step

    def _rollback(self) -> Staleness:
        """Return which models are from before the run's last rollback. That of this node never is, by this verdict."""
        return Staleness(min(self._rolled_back, self.ages.copied), ANY_SAMPLES) if self._rolled_back else FRESH

    def _inherit(self, stale: StalePeers) -> None:
        """Adopt what a donor knows of stale peers, and of a rollback."""
        rollbacks = [verdict.copied_before for _, verdict, _ in stale if verdict.trained_below == ANY_SAMPLES]
        self._rolled_back = max([self._rolled_back, *rollbacks])
        self.ages.inherit(tuple(one for one in stale if one[1].trained_below != ANY_SAMPLES))

    def took_model(self, checkpoint: Manifest | None = None) -> None:
        """Record that this node has got the run's model. `checkpoint` is given if the model comes from a checkpoint."""
        self.ages.took_model()
        self._earlier.clear()
        if checkpoint is not None and self._enabled:
            self.ages.resumed(checkpoint.progress, {hint.name for hint in checkpoint.members})
        if self._enabled:
            self.ages.note_members(self._swim.live(), asyncio.get_running_loop().time())

    def member_changed(self, member: Member) -> None:
        if self._enabled:
            self.ages.member_changed(member, self._swim.live(), asyncio.get_running_loop().time())
        if member.id in self._earlier and self._earlier_donors():  # all of them were lost, and this one is back
            self.give_way(member.id)

    def staleness(self, peer: NodeId) -> Staleness:
        """Return the thresholds below which a peer's model is stale; `FRESH` if the peer has not missed much."""
        absence, rollback = self.ages.of(peer, asyncio.get_running_loop().time()), self._rollback()
        return absence if absence.copied_before > rollback.copied_before else rollback

    def stale_peers(self) -> StalePeers:
        """Return the peers that are away or stale, for a node that copies this node's model.

        A rollback is listed under this node's name.
        """
        rollback = [(self._swim.self_member.id, self._rollback(), False)] if self._rolled_back else []
        return (*rollback, *self.ages.stale_peers(asyncio.get_running_loop().time()))[:MAX_PASSED_ON]

    def judge(self, open_: Open) -> Decline | None:
        """Return a `Decline` for a peer's request to exchange if either model is stale; None if neither is.

        If the request shows that this node's model is the stale one, this also starts to copy the peer's model.
        """
        peer, now = open_.initiator, asyncio.get_running_loop().time()
        self._swim.progress.hear(open_.progress)
        if self.ages.refuses(peer, open_.copied, now):
            return Decline(DeclineReason.STALE, f"the model of {peer.name} has missed much of the run")
        if self.ages.is_stale(open_.staleness):
            self.renew(peer)
            return Decline(DeclineReason.BUSY, f"{open_.responder.name} is copying the run's model")
        if 0 < open_.copied < self._rollback().copied_before:
            return Decline(DeclineReason.STALE, f"the run has gone back to earlier weights, which {peer.name} lacks")
        return None

    def renew(self, donor: NodeId) -> None:
        """Start to copy the model of `donor`, the peer that has found this node's model stale."""
        donors = [peer for peer in self._membership.peers() if peer.id == donor]
        if donors and self._enabled and not (self.outdated or self._engine.stopping):
            self._log.info(
                "this node was away for much of the run, or another node's script has reloaded earlier weights, so "
                f"this node copies the model of {donor.name} before it averages again; its own steps since then are "
                "dropped"
            )
            self._copying = True
            self._tasks.start("copy the run's model", self._copy(donors))

    def give_way(self, donor: NodeId) -> None:
        """Start to copy the model of `donor`, whose run was started earlier. Call it before members are merged."""
        if self._enabled and not (self.outdated or self._engine.stopping):
            self._log.warning(
                f"this node has started the run from the beginning, but {donor.name} has been training it for longer: "
                f"this node copies the model of {donor.name}. To train from the beginning, stop all nodes, and start "
                "this one with --fresh"
            )
            self._copying = True
            own_start = {member.id for member in self._swim.members()} - self._earlier - {donor}
            self._tasks.start("copy the earlier model", self._copy_earlier(own_start))

    def prevail(self, peer: NodeId) -> None:
        """Make the nodes of an earlier start of the run copy this node's model, as after a rollback."""

        def roll_back() -> None:
            self.took_model()
            self._rolled_back = self.ages.copied

        if self._enabled and not self.outdated:
            self._log.warning(
                f"{peer.name} trains another start of this run, which has seen far fewer samples, so {peer.name} "
                "copies this node's model"
            )
            asyncio.get_running_loop().call_soon(roll_back)  # once the peer's counters are merged with this node's

    async def _copy_earlier(self, own_start: set[NodeId]) -> None:
        """Copy the earlier start's model, for as long as any of its nodes lives. No peer would cause another attempt.

        own_start: the nodes that may have this node's model. It gives that model to no further node meanwhile.
        """
        while True:
            self._earlier |= {member.id for member in self._swim.members()} - own_start
            donors = self._earlier_donors()
            self._copying = bool(donors) and not self._engine.stopping
            if not self._copying or await self._copy(donors):
                break
        self._watch.notify()

    def _earlier_donors(self) -> list[Member]:
        """Return the live nodes that have the earlier start's model, unless it has become stale."""
        holders = (peer for peer in self._membership.peers() if peer.id in self._earlier and peer.phase in HOLDING)
        return [peer for peer in holders if self.staleness(peer.id) == FRESH]

    async def repair(self, is_poisoned: Callable[[], bool]) -> bool:
        """Wait for a sound peer, and try once to replace this node's model, which has NaN, by that peer's.

        Returns False, and copies nothing, once `is_poisoned` is false or no further repair is allowed.
        """

        def is_over() -> bool:
            return not (self._enabled and is_poisoned() and self._repairs < MAX_REPAIRS)

        await self._watch.until(lambda: is_over() or (not self._copying and self._is_stepping() and self.can_repair))
        if is_over():
            return False
        self._copying, donors = True, self._sound()
        self._fetcher.rng.shuffle(donors)
        self._repairs += await self._copy(sorted(donors, key=lambda donor: donor.outbound_only), poisoned=True)
        return True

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

    async def _copy(self, donors: Sequence[Member], *, poisoned: bool = False) -> bool:
        """Break off and reconcile open exchanges, then replace this node's model with that of the donors.

        Returns False if the copy fails. A stale model then stays stale, and the next peer that finds it so causes
        another attempt.
        """
        model_buffer = self._engine.model_buffer
        assert model_buffer is not None, "only a model can be stale"
        chunks, staged = model_buffer.layout.chunks, set[int]()

        def store(chunk: int, values: Vector) -> None:
            # No delta mends NaN. And in a rollback, this node's script may reload weights, too, before a delta that was
            # computed for the ruined weights reaches them.
            if poisoned or self._rolled_back > self.ages.copied:
                model_buffer.replacement[slice(*chunks[chunk])] = values
                staged.add(chunk)
            else:
                self._store(model_buffer, chunk, values)

        try:
            self._engine.break_off()
            await self._engine.wait_until_quiet(RECONCILE_S)
            await wait_for_recent_parameters(model_buffer)
            await self._fetcher.fetch(donors, model_buffer, store)
            self._copies.succeeded()
            if not (len(staged) == len(chunks) and await self._let_trainer_load(model_buffer)):
                if poisoned:
                    return False
                for chunk in staged:
                    self._store(model_buffer, chunk, model_buffer.replacement[slice(*chunks[chunk])])
                    await asyncio.sleep(0)  # let other tasks run
            if model_buffer is self._engine.model_buffer:
                model_buffer.header.copies += 1
            self.took_model()
            self.left_out = self.left_out and poisoned  # a new model does not remove the cause of a high loss
        except (TransportError, WireError, TimeoutError) as error:
            now = asyncio.get_running_loop().time()
            self._copies.failed(now, "could not copy the run's model; this node tries again", cause=error)
            await asyncio.sleep(1.0)  # the donor may be gone, which membership has yet to notice
            return False
        finally:
            if staged:
                self._release_step = model_buffer.header.step + RECORDS  # other ranks may be so many steps behind
            self._copying = False
            self._watch.notify()
        return True

    async def _let_trainer_load(self, model_buffer: ModelBuffer) -> bool:
        """Ask the trainer to load `replacement`, and wait until that is published. Returns False if it stops before."""
        header = model_buffer.header

        def has_stopped() -> bool:
            return not self._is_stepping() or model_buffer is not self._engine.model_buffer

        def is_loaded() -> bool:
            return header.replaced == header.replace and model_buffer.has_published_load()

        # Deltas for the old model must not be added to the new one.
        await self._watch.until(lambda: has_stopped() or not model_buffer.pending_count())
        if has_stopped():
            return False
        for chunk in range(len(model_buffer.layout.chunks)):
            model_buffer.drop_rounding_error(chunk)
            await asyncio.sleep(0)  # let other tasks run
        header.replace = header.replaced + 1
        await self._watch.until(lambda: has_stopped() or is_loaded())
        loaded, header.replace = is_loaded(), 0
        return loaded

    def _store(self, model_buffer: ModelBuffer, chunk: int, values: Vector) -> None:
        """Set a chunk to `values` by adding the difference as a delta.

        The script is still training, so the change must reach its model in the same way as the delta of an exchange.
        """
        if model_buffer is self._engine.model_buffer:
            delta = values - model_buffer.read_view(chunk, np.empty_like(values))
            model_buffer.add_delta_in_place(chunk, lambda received: np.add(received, delta, out=received))
