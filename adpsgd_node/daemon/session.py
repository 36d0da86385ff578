"""Everything of a node that carries its boot number. When that number has to grow, all of it is replaced at once."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.core.exchange.frame import ReconcileEnd
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.core.joining.adoption import STARTING
from adpsgd_node.core.membership.member import HOLDING, Member, MemberState, Phase
from adpsgd_node.core.membership.packet import RefusalReason
from adpsgd_node.core.relay import call_address, lacks_callable_holders
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.topology import Topology, topology_named
from adpsgd_node.daemon.agreement.kept_models import KeptModels
from adpsgd_node.daemon.agreement.rounds import Rounds, RoundsContext
from adpsgd_node.daemon.agreement.script_requests import RequestsContext, ScriptRequests
from adpsgd_node.daemon.algorithms import algorithm
from adpsgd_node.daemon.algorithms.choice import algorithm_of
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
from adpsgd_node.daemon.config.settings import (
    ExchangeConfig,
    MembershipPreset,
    NodeConfig,
    PairingName,
    TopologyName,
)
from adpsgd_node.daemon.exchange.comparison import Comparison
from adpsgd_node.daemon.exchange.exchange_io import ExchangeContext, ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.frequency import Frequency
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.export.snapshot_server import ExchangePause, SnapshotServer
from adpsgd_node.daemon.finishing.early_end import EarlyEnd
from adpsgd_node.daemon.finishing.final_averaging import FinalAveraging
from adpsgd_node.daemon.finishing.finish import FinalConsensus, FrozenCheck, poisoned_error
from adpsgd_node.daemon.gain.divider import Divider
from adpsgd_node.daemon.gain.meter import GainMeter
from adpsgd_node.daemon.gain.own_change import OwnChange
from adpsgd_node.daemon.joining.adopt import Adopter
from adpsgd_node.daemon.joining.best_handover import BestHandover
from adpsgd_node.daemon.joining.best_models import BestModels
from adpsgd_node.daemon.joining.donor import Donor, OfferedModel
from adpsgd_node.daemon.joining.fetch import Fetcher, FrozenFetcher
from adpsgd_node.daemon.joining.moments import MomentsFetcher
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.joining.renewal import Renewal
from adpsgd_node.daemon.membership.code_exchange import CodeExchange
from adpsgd_node.daemon.membership.identity import NameGrants
from adpsgd_node.daemon.membership.membership_io import MembershipCallbacks, MembershipIo, Returning, membership_of
from adpsgd_node.daemon.membership.reachability import DialBack, Reachability, is_undecided
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.membership.routes import Routes
from adpsgd_node.daemon.membership.upload_sink import receive_upload
from adpsgd_node.daemon.relay.relay import Relay
from adpsgd_node.daemon.relay.relay_client import RelayClient, RelayedCalls, RelayedTransport
from adpsgd_node.daemon.run.other_start import OtherStart
from adpsgd_node.daemon.run.run_store import RunStore
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.daemon.samples import SampleSharing
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import Method, StreamHandler, StreamMethod, UnaryHandler
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.settings.address import parse_seed
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.metrics import Metrics, PacketFault
from adpsgd_node.wire.limits import MAX_PROGRESS_ENTRIES


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionContext:
    """The parts of a node that outlive its boot number."""

    config: NodeConfig
    run_id: RunId
    address: Address
    transport: Routes
    credentials: Credentials
    metrics: Metrics
    tasks: Tasks
    watch: Watch
    """Notified when the node's phase, its peers or its trainer change."""
    rng: random.Random
    training: TrainerView
    run: Run
    run_store: RunStore
    checkpointing: Checkpointing
    throttle: Throttle
    exchange_pause: ExchangePause
    is_later: bool = False
    """Whether this is a later training of the script. Its node asks no seeds: it calls the members of the first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionCallbacks:
    """What a node does when something happens in its session."""

    joined: Callable[[], None]
    """Called when this node has joined the run, or started it."""
    member_changed: Callable[[Member, Member | None], None]
    """Called with the member and what it was before; None: it is new."""
    newer_boot_known: Callable[[Member], None]
    """Called when peers know a larger boot number of this node, and so ignore it."""
    address_differs: Callable[[Address | None], None]
    """Called before this node joins, with the address at which others reach it; None: they cannot connect to it."""
    progressed: Callable[[], None]
    """Called when the run's counters, target or state have changed."""
    exchanged: Callable[[ExchangeReport], None]
    """Called after each exchange, of either role."""
    waited_for_turn: Callable[[float], None]
    """Called with the seconds for which an exchange waited for the processors before it could start."""
    reconciled: Callable[[ReconcileEnd], None]
    """Called when the reconciliation of an interrupted exchange ends."""
    quarantined: Callable[[QuarantineStart], None]
    """Called when a peer is put into quarantine."""
    compared: Callable[[], None]
    """Called when the final models were compared with those of another node."""
    poison: Callable[[str], None]
    """Stop sending this node's parameters to others, for this reason."""
    fail: Callable[[AdpsgdError], None]
    """End this node with this error."""
    phase: Callable[[], Phase]
    is_stepping: Callable[[], bool]
    """Returns whether a trainer is attached that will make further steps."""
    offered_model: Callable[[], OfferedModel]
    """Returns what this node could send to a joining one."""
    resume_trainer: Callable[[int], None]
    """Wake the trainer, which waits for the algorithm's work after this step; 0: it does not wait."""
    wake_trainer: Callable[[], None]


class Session:
    """A node under one boot number: membership, exchanges, algorithm, and what it sends to and gets from peers."""

    def __init__(self, identity: NodeId, context: SessionContext, callbacks: SessionCallbacks) -> None:
        self.identity = identity
        self.waits_for = ""
        """The node from which this one waits to get its first parameters, and why; empty if it does not wait."""
        self._context = context
        self._callbacks = callbacks
        # Each group uses those before it. A part reaches a later one through a callback that looks it up when called.
        self._build_membership(context, callbacks)
        self._build_algorithm(context, callbacks)
        self._build_gossip(context)
        self._build_joining(context, callbacks)
        self._build_finishing(context, callbacks)
        self._build_agreement(context, callbacks)
        self._build_handlers(context)

    def _build_membership(self, context: SessionContext, callbacks: SessionCallbacks) -> None:
        """Create the parts that know the run's members, and reach them directly or through a relay."""
        config = context.config
        other_start = OtherStart(
            config,
            context.run_store,
            context.checkpointing.restorer,
            context.transport,
            has_model=lambda: context.training.has_model,
            settle=lambda peer, keeps: self.renewal.prevail(peer) if keeps else self.renewal.give_way(peer),
        )
        self.membership = _membership(self.identity, context, callbacks, other_start.as_returning())
        self.relay = Relay(context.run_id, context.throttle, context.tasks, self._is_leaving)
        self._relay_client = RelayClient(
            own=self.identity.name,
            run_id=context.run_id,
            transport=context.transport,
            credentials=context.credentials,
            live=self.membership.swim.live,
            own_relay=None if config.network.outbound_only else self.relay,
        )
        self.relayed = RelayedTransport(self._relay_client)
        self.code = CodeExchange(config, context.training, context.transport, context.credentials, context.tasks)

    def _build_algorithm(self, context: SessionContext, callbacks: SessionCallbacks) -> None:
        """Create the exchange engine, the algorithm, and the parts that measure the gain and share the samples."""
        config = context.config
        self.engine = ExchangeIO(
            self.identity,
            context.run_id,
            self.relayed,
            config.exchange,
            self._exchange_context(callbacks),
            context.tasks,
        )
        self.membership.swim.last_data = self.engine.last_message
        self.gain_meter: GainMeter = GainMeter(context.run, self.membership.swim, self._own_change)
        if config.exchange.pairing is PairingName.BIPARTITE:
            self.engine.max_inbound = 1  # exchanges of one node must not overlap
        self.algorithm = algorithm_of(
            algorithm.AlgorithmContext(
                identity=self.identity,
                run_id=context.run_id,
                config=config,
                transport=context.transport,
                membership=self.membership,
                metrics=context.metrics,
                rng=context.rng,
                watch=context.watch,
                tasks=context.tasks,
                throttle=context.throttle,
                phase=callbacks.phase,
                resume_trainer=callbacks.resume_trainer,
                own_buffers=lambda: context.training.own_buffers if context.run.keeps_own else (),
                poison=callbacks.poison,
                fail=callbacks.fail,
            )
        )
        self.samples = SampleSharing(
            self.identity,
            context.run_id,
            context.transport,
            self.membership,
            context.tasks,
            context.rng,
            context.training,
            lambda: context.run_store.data_limit,
            run=context.run,
            enabled=not self.algorithm.steps_together,
        )

    def _build_gossip(self, context: SessionContext) -> None:
        """Create the parts that decide when and with whom this node exchanges."""
        config = context.config
        self.comparison = Comparison(
            self.identity,
            context.run_id,
            self.relayed,
            self.engine,
            context.throttle,
            resting=lambda: self.gossip.resting,
            stage=lambda: self.final_averaging.stage,
            compared=self._compared,
        )
        self.gossip: GossipDriver = GossipDriver(
            self.identity,
            config.exchange,
            _topology(config.exchange, self.identity.name),
            self.engine,
            context.tasks,
            self.membership.swim.live,
            context.rng,
            partial(self.algorithm.schedule, self.engine),
            self._wait_to_exchange,
            Frequency(config.exchange, context.rng, self.gain_meter, context.throttle.lost_s),
        )
        self.divider: Divider = Divider(self.gain_meter, self.gossip.exchange_early)
        self.final_averaging: FinalAveraging = FinalAveraging(
            self.gossip,
            self.engine,
            config.target.tolerance,
            self.comparison.with_peer,
            context.metrics.exchange_not_needed,
        )

    def _build_joining(self, context: SessionContext, callbacks: SessionCallbacks) -> None:
        """Create the parts that copy a model from peers, and offer this node's model to them."""
        config = context.config
        self._fetcher = Fetcher(context.run_id, self.relayed, config.joining, context.metrics, context.rng)
        self.renewal: Renewal = Renewal(
            self.membership,
            self.engine,
            self._fetcher,
            context.tasks,
            context.watch,
            callbacks.is_stepping,
            enabled=self.algorithm.gossips,
        )
        terms = TrainingTerms(choice(config.algorithm), config.servers)
        self.donor = Donor(
            self.identity,
            context.run_id,
            terms,
            callbacks.offered_model,
            context.run,
            config.joining,
            context.metrics,
            context.throttle,
        )
        self.peer_offers = PeerOffers(
            self.identity,
            context.run_id,
            terms,
            self.relayed,
            context.rng,
            context.run,
            self.donor.joining_nodes,
            initial_digests=lambda: context.training.initial_digests,
            adopt_frozen=lambda: context.training.ready.adopt_frozen,
            data=context.training.data,
            check_setup=context.training.check_setup,
        )
        self.adopter = Adopter(
            identity=self.identity,
            outbound_only=config.network.outbound_only,
            peers=self.membership.peers,
            trained_elsewhere=context.run_store.trained_elsewhere,
            move_old_files_aside=context.run_store.move_old_files_aside,
            greet=self.membership.greet,
            peer_offers=self.peer_offers,
            fetcher=self._fetcher,
            restorer=context.checkpointing.restorer,
            samples_of=lambda node: self.membership.swim.progress.of(node).samples,
            cold_start_timeout_s=config.checkpoint.cold_start_timeout_s,
            wait_for_nodes=config.joining.wait_for_nodes,
            rare_calls=config.network.membership is MembershipPreset.WAN,
            rng=context.rng,
            on_wait=partial(setattr, self, "waits_for"),
            finish=lambda: context.run.state.finish if context.run.state.finished else None,
        )
        self.frozen_fetcher = FrozenFetcher(
            context.run_id,
            self.relayed,
            self.peer_offers,
            self.membership.peers,
            lambda: context.checkpointing.trainer_folder,
        )
        self.moments_fetcher = MomentsFetcher(
            context.run_id,
            self.relayed,
            self.membership.swim,
            context.tasks,
            lambda: context.checkpointing.trainer_folder,
        )

    def _build_finishing(self, context: SessionContext, callbacks: SessionCallbacks) -> None:
        """Create the parts that end the run with one model on all nodes."""
        config = context.config
        self.finish = FinalConsensus(
            self.membership.swim,
            self.gossip,
            self.final_averaging,
            config.target,
            context.watch,
            lambda: (
                poisoned_error(context.training.poison, context.training.diverged_gain)
                if context.training.poison
                else None
            ),
            self._is_leaving,
            FrozenCheck(
                context.training,
                self.membership.peers,
                self.peer_offers,
                context.tasks,
                callbacks.compared,
                auto=config.trainer.auto,
            ),
            context.run_store.end_command,
        )
        self.early_end = EarlyEnd(context.run_store, self.membership, callbacks.phase, callbacks.progressed)
        self.best_models = BestModels(
            context.run_id,
            self.relayed,
            context.run,
            lambda: self.membership.swim.self_member,
            self.membership.peers,
            config.folder,
            config.target.finish_timeout_s,
            context.rng,
        )
        self.best_handover = BestHandover(
            self.best_models, self.peer_offers, self.membership.peers, callbacks.offered_model, context.tasks
        )
        self.best_handover.on_giving = lambda: self.relayed_calls.neighbors_changed()
        self.donor.take_best = self.best_handover.take

    def _build_agreement(self, context: SessionContext, callbacks: SessionCallbacks) -> None:
        """Create the parts that agree with other nodes on the model of each validation."""
        of_rounds = RoundsContext(
            identity=self.identity,
            run_id=context.run_id,
            transport=self.relayed,
            live=self.membership.swim.live,
            engine=self.engine,
            throttle=context.throttle,
            tasks=context.tasks,
            is_exact=context.config.exchange.codec is CodecChoice.FP32,
        )
        self._rounds = Rounds(of_rounds)
        self.kept_models = KeptModels(self._rounds, of_rounds, lambda: context.checkpointing.folder / SCRIPT_FOLDER)
        self.donor.kept_file = self.kept_models.file_of
        self.script_requests = ScriptRequests(
            self._rounds,
            self.kept_models,
            RequestsContext(
                membership=self.membership,
                engine=self.engine,
                frequency=self.gossip.frequency,
                metrics=context.metrics,
                tasks=context.tasks,
                may_share_model=self._may_share_model,
                run_has_ended=lambda: context.run_store.target_reached,
                wake_trainer=callbacks.wake_trainer,
            ),
        )

    def _may_share_model(self) -> bool:
        """Return whether the script's model is the run's, and may reach other nodes."""
        offered = self._callbacks.offered_model()
        is_trained_here = self._context.training.result is None
        return offered.has_model and offered.phase in HOLDING and is_trained_here and not offered.held

    def _build_handlers(self, context: SessionContext) -> None:
        """Route the calls and streams of peers, direct and relayed, to the parts."""
        server = SnapshotServer(
            context.run_id,
            lambda: context.training.model_buffer,
            context.exchange_pause,
            lambda node: self.membership.address_of(node) is not None,
            self.donor.wait_for_budget,
        )
        self.relayed_calls = RelayedCalls(
            self._relay_client,
            context.tasks,
            {
                Method.SETTLE: self.engine.reconcile,
                Method.COMPARE: self.comparison.answer,
                Method.OFFER: self.donor.offer,
                Method.REPORT: self._rounds.answer,
                Method.KEPT: self.kept_models.answer,
            },
            {
                StreamMethod.EXCHANGE: self.engine.converse,
                StreamMethod.FETCH: self.donor.fetch,
                StreamMethod.SNAPSHOT: server.serve,
                StreamMethod.AVERAGE: self._rounds.serve,
            },
            needed=self._needs_relay,
        )
        self.unary: dict[Method, UnaryHandler] = {
            Method.DELIVER: self.membership.deliver,
            Method.JOIN: self.membership.join,
            Method.DIAL_BACK: DialBack(context.run_id, context.tasks).answer,
            Method.NAME: NameGrants(self.membership.swim).answer,
            Method.CODE: self.code.answer,
            Method.SETTLE: self.engine.reconcile,
            Method.COMPARE: self.comparison.answer,
            Method.OFFER: self.donor.offer,
            Method.SHARE: self.samples.answer,
            Method.REPORT: self._rounds.answer,
            Method.KEPT: self.kept_models.answer,
            Method.RELAY_WAIT: self.relay.wait,
            Method.RELAY_CALL: self.relay.call,
            **self.algorithm.unary(),
        }
        """Handlers of peers' calls."""
        self.streams: dict[StreamMethod, StreamHandler] = {
            StreamMethod.EXCHANGE: self.engine.converse,
            StreamMethod.FETCH: self.donor.fetch,
            StreamMethod.SNAPSHOT: server.serve,
            StreamMethod.AVERAGE: self._rounds.serve,
            StreamMethod.UPLOAD: partial(receive_upload, context.run_id),
            StreamMethod.RELAY_CARRY: self.relay.serve,
            **self.algorithm.streams(),
        }
        """Handlers of peers' streams."""

    def _is_leaving(self) -> bool:
        return self._callbacks.phase() is Phase.DRAINING

    def _compared(self, peer: str, distance: float, began: float) -> None:
        """Pass on how far a peer's model is, from a comparison that began at `began`."""
        self.final_averaging.compared(peer, distance, began)
        self._callbacks.compared()

    def members_changed(self) -> None:
        """Update this node's neighbors, and whether they need a relay to call it."""
        self.gossip.members_changed()
        self._rounds.members_changed()
        self.relayed_calls.neighbors_changed()

    def end_work_with_lost(self, member: Member, before: Member | None) -> None:
        """Break off exchanges and the algorithm's work with a process that ended. before: the member's last state."""
        if before is not None and before.id != member.id:  # it was restarted
            self._end_work_with(before.id, for_good=True)
        if not member.live:
            # A member that LEFT has completed its exchanges; a DEAD one may only be frozen.
            self._end_work_with(member.id, for_good=member.state is MemberState.LEFT)

    def _end_work_with(self, peer: NodeId, *, for_good: bool) -> None:
        """for_good: the peer's process has ended; else it may only be frozen."""
        if for_good:
            self.engine.peer_over(peer)
        else:
            self.engine.peer_dead(peer)
        self.algorithm.peer_ended(peer, for_good=for_good)

    def close(self) -> None:
        """Start nothing more, and send no more pings."""
        self.membership.close()
        self.gossip.close()
        self.samples.close()
        self._rounds.close()
        self.close_relay()

    def close_relay(self) -> None:
        """Wait for no more relayed calls, and relay none for others: they use another relay."""
        self.relay.close()
        self.relayed_calls.close()

    def _needs_relay(self) -> bool:
        """Return whether to wait for relayed calls: while this node has the model, which others may export or copy; to
        reconcile an exchange with a leaving node; to hand over its best model; or as a starting node may want to
        compare checkpoints.
        """
        if not self.membership.swim.self_member.outbound_only:
            return False
        if self.best_handover.is_giving:
            return True
        if self._callbacks.phase() in HOLDING or self.engine.running > 0 or self.engine.unreconciled > 0:
            return True
        return self._callbacks.phase() in STARTING and lacks_callable_holders(self.membership.swim.live())

    def _address_of(self, node: NodeId) -> Address | None:
        """Return the address for exchanges with a live member; None if it is dead, has left, or was started again."""
        return next((call_address(member) for member in self.membership.swim.live() if member.id == node), None)

    def _own_change(self) -> OwnChange | None:
        """Return what tracks the effect of this node's own steps; None before the node has a model."""
        return None if self.engine.averager is None else self.engine.averager.own_change

    def _exchange_context(self, callbacks: SessionCallbacks) -> ExchangeContext:
        """Return what exchanges need of their node.

        `self.gossip` does not exist yet, so these callbacks look it up when they are called.
        """
        context = self._context
        return ExchangeContext(
            address_of=self._address_of,
            progress=self._progress,
            report=callbacks.exchanged,
            poisoned=lambda _: callbacks.poison("the model parameters are NaN or infinite"),
            reconciled=callbacks.reconciled,
            chunks_applied=lambda role, _, chunks: context.metrics.chunks_averaged(role, chunks),
            chunks_answered=context.metrics.chunks_answered,
            quarantined=callbacks.quarantined,
            pardoned=self.members_changed,
            round=lambda: self.gossip.round,
            admission=lambda peer, round_: self.gossip.admission(peer, round_),
            share=lambda peer: self.gossip.share(peer),
            keeps_own=lambda: context.run.keeps_own,
            leaving=self._is_leaving,
            held=lambda: self.renewal.held,
            judge=lambda open_: self.renewal.judge(open_),
            age=lambda peer: (self.renewal.ages.copied, self.renewal.staleness(peer)),
            signal=lambda chunks: self.gain_meter.signal(chunks),
            throttle=context.throttle,
        )

    def _progress(self) -> tuple[ProgressEntry, ...]:
        """Return this node's counters, and those of some others, to send with an exchange."""
        progress = self.membership.swim.progress
        own = progress.of(self.identity)
        return own, *progress.sample(MAX_PROGRESS_ENTRIES - 1, self._context.rng, without=self.identity)

    async def _wait_to_exchange(self) -> None:
        """Wait until an exchange may be started."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        await self._context.throttle.turn()
        self._callbacks.waited_for_turn(loop.time() - began)
        await self._context.watch.until(lambda: not self.renewal.held)
        # last, as this must still be true when the exchange begins
        await self._context.exchange_pause.wait_until_resumed()


def _membership(
    identity: NodeId, context: SessionContext, callbacks: SessionCallbacks, returning: Returning
) -> MembershipIo:
    """Create the membership of a node that starts under this identity."""
    network, rng = context.config.network, context.rng
    resolver = SeedResolver([parse_seed(text) for text in network.seeds if not context.is_later], rng)
    swim = membership_of(network, identity, context.run_id, context.address, resolver, rng, context.run)
    hooks = MembershipCallbacks(
        changed=callbacks.member_changed,
        joined=callbacks.joined,
        progressed=callbacks.progressed,
        rejected=lambda reason: context.metrics.packet_rejected(_FAULTS.get(reason, PacketFault.IDENTITY)),
        fatal=callbacks.fail,
        newer_boot_known=callbacks.newer_boot_known,
    )
    reachability = None
    if is_undecided(context.config) and not context.is_later:
        reachability = Reachability(context.config, context.address, context.transport, callbacks.address_differs)
    return MembershipIo(
        swim,
        context.transport,
        context.tasks,
        hooks,
        network.join_timeout_s,
        resolver,
        reachability,
        returning=returning,
        logs_members=not context.is_later,
    )


def _topology(config: ExchangeConfig, own: str) -> Topology:
    """Create the topology that the settings name. Raises `ConfigError` if `own` has no place in it."""
    edges = ",".join(f"{one}:{other}" for one, other in config.edges) or None
    topology = topology_named(config.topology.name.lower(), edges)
    if config.topology is TopologyName.CUSTOM:
        topology.neighbors((own,), own)  # raises an error if --edges does not name this node
    return topology


_FAULTS = {RefusalReason.RUN: PacketFault.RUN, RefusalReason.PROTOCOL: PacketFault.PROTOCOL}
"""The label in metrics for each reason to refuse a message; for any other reason it is IDENTITY."""
