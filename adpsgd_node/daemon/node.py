"""One node: its phases and the transitions between them.

JOINING --joined--> IDLE --trainer attached--> INITIALIZING --adopted or founded--> TRAINING
TRAINING --trainer stops stepping--> SETTLING <--neighbors close or not--> AGREED --model written--> FINISHED
any that holds a model --not finite--> POISONED --copied a peer's model, or finite again--> TRAINING
any --told to leave--> DRAINING
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from adpsgd_node.checkpoint.extra_files import SAMPLES_FILE, SPEC_FILE, encode_samples, encode_specs
from adpsgd_node.checkpoint.folders.trainings import model_path
from adpsgd_node.checkpoint.models.stored_model import written_path
from adpsgd_node.checkpoint.run_file import RUN_FILE, encode_run
from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.encounters import Encounters
from adpsgd_node.core.exchange.frame import DeclineReason, ReconcileEnd, Role
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.core.gain.rule import Gain
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.core.membership.event import Advanced, PhaseChanged
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, HOLDING, Member, Phase
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.core.run.run_state import AskedTarget, Run
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import ExchangeStatistics
from adpsgd_node.daemon.exchange.throttle import ProcessorLimiter, Throttle
from adpsgd_node.daemon.export.snapshot_server import ExchangePause
from adpsgd_node.daemon.finishing.early_end import EarlyEnd
from adpsgd_node.daemon.gain.publishing import publish
from adpsgd_node.daemon.joining.donor import OfferedModel
from adpsgd_node.daemon.membership.identity import BootFile
from adpsgd_node.daemon.membership.port_watch import PortWatch
from adpsgd_node.daemon.membership.reachability import as_outbound_only, is_undecided
from adpsgd_node.daemon.membership.routes import Routes
from adpsgd_node.daemon.problem_advice import not_finite_advice
from adpsgd_node.daemon.run.run_store import RunContext, RunStore
from adpsgd_node.daemon.run.script_position import ScriptPosition
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.daemon.script.trainer_link import TrainerLink
from adpsgd_node.daemon.session import Session, SessionCallbacks, SessionContext
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import AdpsgdError, JoinError, NameInUseError, PoisonedError
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import Command, Header, TrainerState
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import Transport
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics

SAVE_PAUSE_S = 5.0
"""Shortest time between two writes of the run's state. Later changes are written when the node leaves."""
NOTE_LIMIT_S = 600.0
"""How long a leaving node may take to record the end of the run, which reads the whole model."""
REGROUP_AFTER_S = 0.01  # check for the end of a quarantine this much later, as timers may fire a clock tick early


class DaemonNode:
    """All parts of one node except its process: the app binds sockets and handles signals."""

    def __init__(
        self,
        config: NodeConfig,
        boots: BootFile,
        address: Address,
        transport: Transport,
        credentials: Credentials,
        metrics: Metrics,
        tasks: Tasks,
        *,
        first: DaemonNode | None = None,
        number: int = FIRST,
    ) -> None:
        """first, number: for a later training of the script, the node of its first one, and this one's number."""
        self.config = config
        self.number = number
        self.first_checkpoints: Path | None = None if first is None else first.checkpointing.folder
        """The checkpoint folder of the first training; None if this is the first."""
        self.run_id = RunId(config.run)
        self.phase = Phase.JOINING
        self.watch: Watch = Watch() if first is None else first.watch
        """Notified when the node's phase, its peers or its trainer change."""
        self.fatal_error: AdpsgdError | None = None
        """The error because of which this node cannot continue."""
        self.script_end_error: AdpsgdError | None = None
        """The error with which this node ends after its script, which has got the same error."""
        self.link: TrainerLink | None = None
        """Connection to the trainer while it runs."""
        self.metrics = metrics
        self.tasks = tasks
        self.transport = Routes(transport, tasks)
        self.script = ""
        """Digest of the script that this node runs; empty: not known."""
        self.failed = False
        """Whether this node leaves because its script failed for good."""
        self.dropped_model_reason = ""
        """Why this node dropped its model; empty once it has one again."""
        self.training = TrainerView(config.exchange.chunk_bytes)
        self.statistics = ExchangeStatistics(metrics, self.training)
        self.encounters = Encounters()
        """Which nodes have exchanged with each other lately."""
        self.model_context = self._model_context()
        """Access to this node's model for checkpoints and exports."""
        self.checkpointing: Checkpointing = Checkpointing(config.checkpoint, config.folder, self.model_context, metrics)
        target = config.target
        self.run = Run(asked=AskedTarget(samples=target.samples, epochs=target.epochs, steps=target.steps))
        """What this node knows about the run, except its step and sample counters."""
        self.run.extra_samples = config.trainer.extra_samples
        if not config.network.seeds:
            self.run.seedless_since_ms = time.time() * 1000
        self.run_store = RunStore(
            self.run,
            RunContext(
                run_id=self.run_id,
                identity=self._identity,
                progress=self.run_progress,
                output=config.folder,
                checkpointing=self.checkpointing,
                gain=self.gain,
                key_file=config.network.key_file,
                allows_finished=config.target.allow_finished or config.target.stay,
            ),
        )
        self.limiter = ProcessorLimiter(
            config.exchange.max_slowdown / 100, self._stepping_trainer_pid, self._model_buffer
        )
        self.upload_limit: UploadLimit = (
            UploadLimit(config.exchange.max_bandwidth) if first is None else first.upload_limit
        )
        self.exchange_pause = ExchangePause(self.model_context, self._engine, self._wake_trainer)
        self._log = EventLog("node")
        self._script_position = ScriptPosition(self.run)
        self._boots = boots
        self._regrouping = False
        """Whether `_regroup` is about to run."""
        self._saving_run = False
        """Whether the run's state is being saved, or was a moment ago."""
        self._finish_task: asyncio.Task[None] | None = None
        """Records the end of the run; None: it has not ended."""
        self._script_end_task: asyncio.Task[None] | None = None
        """Records that the script has ended well; None: it has not."""
        identity = NodeId(config.name, boots.next())
        self._session_context = SessionContext(
            config=config,
            run_id=self.run_id,
            address=address,
            transport=self.transport,
            credentials=credentials,
            metrics=metrics,
            tasks=tasks,
            watch=self.watch,
            rng=random.Random(f"{config.seed}/{identity.name}"),
            training=self.training,
            run=self.run,
            run_store=self.run_store,
            checkpointing=self.checkpointing,
            throttle=Throttle(self.limiter, self.upload_limit),
            exchange_pause=self.exchange_pause,
            is_later=first is not None,
        )
        self.session = Session(identity, self._session_context, self._session_callbacks())

    def _session_callbacks(self) -> SessionCallbacks:
        """Return what this node does when something happens in its `session`."""
        return SessionCallbacks(
            joined=self._joined,
            member_changed=self._member_changed,
            newer_boot_known=self._newer_boot_known,
            address_differs=self._address_differs,
            progressed=self.refresh,
            exchanged=self._exchanged,
            waited_for_turn=self.statistics.cost.waited_for_turn,
            reconciled=self._reconciled,
            quarantined=self._quarantined,
            compared=self._compared,
            poison=self.poison,
            fail=self.fail,
            phase=self._phase,
            is_stepping=self._is_stepping,
            offered_model=self._offered_model,
            resume_trainer=self._resume_trainer,
            wake_trainer=self._wake_trainer,
        )

    def fail(self, error: AdpsgdError) -> None:
        """Record the error because of which this node cannot continue; the app then ends it."""
        if self.fatal_error is None:
            self.fatal_error = error
        self.watch.notify()

    @property
    def leaving(self) -> bool:
        """Whether this node is leaving the run."""
        return self.phase is Phase.DRAINING

    @property
    def outbound_only(self) -> bool:
        """Whether other nodes cannot connect to this one at present."""
        return self.session.membership.swim.self_member.outbound_only

    @property
    def model_path(self) -> Path:
        """The file for the final model of this training."""
        return model_path(self.config.folder)

    @property
    def wrote_model(self) -> bool:
        """Whether this node has reached the phase FINISHED with a new model; it may be leaving by now."""
        return self._finish_task is not None

    @property
    def own_buffers(self) -> tuple[int, ...]:
        """Positions in the layout of the buffers that this node keeps for itself."""
        return self.training.own_buffers if self.run.keeps_own else ()

    @property
    def trainer_state(self) -> TrainerState:
        """State that the attached trainer reports; NONE without a trainer."""
        model_buffer = self.training.model_buffer
        attached = model_buffer is not None and self.link is not None and self.link.pid != 0
        return model_buffer.header.trainer_state if model_buffer is not None and attached else TrainerState.NONE

    def _stepping_trainer_pid(self) -> int:
        """Return the process id of a trainer that steps while models are averaged; 0 if there is none."""
        side_by_side = self.phase is Phase.TRAINING and not self.session.algorithm.steps_wait
        return self.link.pid if side_by_side and self.link and self._is_stepping() else 0

    # Phases

    def enter(self, phase: Phase) -> None:
        """Change to another phase: tell the other nodes, and start or stop exchanges as the phase requires.

        DRAINING is the record that this node leaves: it starts no more exchanges, declines those of others, relays
        no more of their calls, and writes only its last checkpoint.
        """
        if phase is self.phase or self.leaving:  # no phase follows DRAINING
            return
        self._log.debug("phase", before=self.phase.name, now=phase.name)
        self.phase = phase
        if phase is Phase.FINISHED and not self.run_store.is_finished:
            self._finish_task = self.tasks.start("save the end of the run", self._note_finish())
        exchanges_nothing = phase is Phase.TRAINING and not self.session.algorithm.averages
        self.session.engine.ready = phase in HOLDING and not exchanges_nothing
        self.session.engine.poisoned = phase is Phase.POISONED
        ended_with = self.training.final_digests if phase in CONSENSUS_PHASES else None
        self.session.membership.post(PhaseChanged(phase, ended_with.digest if ended_with else b""))
        self.session.members_changed()
        if phase in CONSENSUS_PHASES:
            self.session.gossip.act(Activity.SETTLING)
        elif phase is Phase.TRAINING and not exchanges_nothing:
            attached = self.link is not None and self.link.pid
            self.session.gossip.act(Activity.STEPPING if attached else Activity.IDLE)
        else:
            self.session.gossip.act(Activity.STOPPED)
        if phase is not Phase.TRAINING:
            self.session.algorithm.paused(self.training.waiting_step)
        self._follow_finish()
        self.watch.notify()

    def _joined(self) -> None:
        """Handle that this node is in the run."""
        self.run.join()
        if self.phase is Phase.JOINING:
            self.enter(Phase.IDLE)

    def _follow_way(self, header: Header) -> None:
        """Pass on the first cause for which the run shares only its backward passes, from the script and to it."""
        own = Cause.OPTION if self.config.trainer.compute_calls else Cause(min(header.own_cause, max(Cause)))
        if own and not self.run.state.backward_only:
            self.run.note(replace(self.run.state, backward_only=own))
        header.cause = self.run.state.backward_only

    def takes_restart_request(self) -> bool:
        """Return whether the script has ended only to start again in another way. Each request is returned once."""
        if (model_buffer := self.training.model_buffer) is None or not model_buffer.header.wants_restart:
            return False
        model_buffer.header.wants_restart = 0
        self.refresh()
        return True

    def refresh(self) -> None:
        """Publish the run's progress to the trainer, and stop the trainer when the target is reached."""
        self.run_store.subtract_lost()
        self.run_store.compare_target()
        totals, store = self.run_progress().totals(), self.run_store
        if (model_buffer := self.training.model_buffer) is not None:
            if self.run.state.adascale is not Mode.OFF:
                meter, header = self.session.gain_meter, model_buffer.header
                now = asyncio.get_running_loop().time()
                meter.controller.ruled_out = header.ruled_out
                part = self.session.divider.follow(header, now)
                gain = meter.gain(recompute=True)
                self.training.note_gain(gain.factor)
                header.gain_until = header.step + meter.controller.steps_with_gain(now)
                outer_rule = publish(header, gain, self.run, totals, store.weighted_target)
                header.part = part
                self.session.gossip.set_outer_rule(outer_rule)
            if (own := model_buffer.header.own_plateau) is not None:
                self.run.note(replace(self.run.state, plateau=own))
            model_buffer.header.plateau = self.run.state.plateau
            self._follow_way(model_buffer.header)
            model_buffer.header.ended_by_votes = self.target_reached and self.early_end.has_ended_run
        self.training.publish(totals.steps, totals.samples, store.target_samples, self.run.state.dataset_size)
        if model_buffer is not None and self.training.has_model:
            self._script_position.follow(model_buffer.header, self.run_progress(), asyncio.get_running_loop().time())
            self.session.moments_fetcher.follow_trainer(model_buffer)
        self.session.renewal.follow_trainer()
        self.session.gossip.run_stepped(totals.steps)
        live = self.session.membership.swim.live()
        self.training.place(self.config.name, (each.name for each in live if each.phase is Phase.TRAINING))
        if self.target_reached:
            self.run_store.reach()
        if self.target_reached or self.session.renewal.left_out or self.early_end.stops_here:
            self.training.command(Command.STOP)
        self._follow_the_run()

    def announce_progress(self) -> None:
        """Tell the other nodes this node's counters."""
        if self.training.result is not None:  # a late step is not in the run's model
            return
        own = self.session.samples.counters()
        averager = self.session.engine.averager
        exchanges = self.session.gain_meter.activity(averager.averaged if averager else None)
        self.session.membership.post(Advanced(own.steps, own.samples, own.extra, exchanges))

    def gain(self) -> Gain:
        """Return the run's present gain; 1 in a run that does not use it."""
        return self.session.gain_meter.gain()

    @property
    def target_reached(self) -> bool:
        """Whether the run has trained its target number of samples."""
        return self.run_store.target_reached

    @property
    def early_end(self) -> EarlyEnd:
        return self.session.early_end

    def _follow_the_run(self) -> None:
        """Save the run's state if it has changed. A node with the model of a run that was started over must end."""
        if self.run_store.outdated and self.training.has_model:
            self.fail(
                JoinError(
                    f"the other nodes have started the run {self.run_id!r} again from the beginning while this node "
                    "trained the old model; restart this node: it keeps its old files under another name, and "
                    "continues with the new model"
                )
            )
        elif self.run_store.needs_saving and not self._saving_run:
            self._saving_run = True
            self.tasks.start("save the run's state", self._note_run())

    async def _note_finish(self) -> None:
        """Record, and announce, that the run is finished."""
        samples = 0 if self.session.finish.agreed is None else self.session.finish.agreed.samples_total
        await self.run_store.finish(written_path(self.model_path), self.script, samples)

    async def wait_for_finish_note(self) -> None:
        """Wait until the end of the run is recorded, if this node has reached it."""
        if self._finish_task is not None:
            await asyncio.wait({self._finish_task}, timeout=NOTE_LIMIT_S)

    async def close_open_run(self) -> None:
        """Finish a run whose scripts have ended before its target, as the script has gone on to its next training."""
        if self._finish_task is not None:
            await asyncio.wait({self._finish_task})
        if self.phase is Phase.FINISHED and not self.run_store.is_finished:
            self.run_store.close_here()
            await self._note_finish()

    def script_ended_well(self) -> None:
        """Record that the script has run to its end, so that a start on the finished run does not repeat it."""
        if self.run_store.script_is_due:
            self.run_store.script_ended_well(self.script)
            self._script_end_task = self.tasks.start("save the end of the script", self.run_store.save())

    async def _note_run(self) -> None:
        """Save the run's state, and allow the next save only after a pause."""
        try:
            await self.run_store.save()
            await asyncio.sleep(SAVE_PAUSE_S)  # with many nodes, news of checkpoints arrives all the time
        finally:
            self._saving_run = False

    def stepped(self, steps: int, waiting_step: int) -> None:
        """Run the algorithm's work after training steps. waiting_step: the last if the trainer waits there, else 0."""
        if self.session.algorithm.averages:
            self.session.gossip.stepped(steps, waiting_step)
        self.session.algorithm.stepped(waiting_step)

    def _resume_trainer(self, step: int) -> None:
        """Wake the trainer, which waits for the algorithm's work after `step`; 0: it does not wait."""
        if not step:
            return
        self.training.release_step(step)
        self._wake_trainer()

    def _wake_trainer(self) -> None:
        """Wake a waiting trainer, which then reads the model buffer's header."""
        if self.link is not None:
            self.link.wake()

    def _follow_finish(self) -> None:
        """After training, update the phase by how close the neighbors' models are."""
        if self.phase in CONSENSUS_PHASES and self.session.finish.all_finished():
            self.session.gossip.act(Activity.STOPPED)  # no other node needs to agree with this one any more
        elif self.phase in CONSENSUS_PHASES:
            self.enter(self.session.finish.next_phase(self.phase))

    def poison(self, why: str) -> None:
        """Stop exchanging, so that NaN and infinite values do not reach other nodes, and copy a peer's model."""
        self.training.mark_poisoned(why)
        if self.leaving:
            self.session.engine.break_off()
        if self.phase in HOLDING:
            timeout_s = self.config.trainer.poison_timeout_s
            if self._is_stepping() and self.session.renewal.can_repair:
                self._log.warning(
                    "this node's model has NaN or infinite values, so this node copies the model of another node, and "
                    "trains on from there. If this message repeats, check the data and the learning rate",
                    why=self.training.poison,
                )
            else:
                self._log_poisoned()
            self.enter(Phase.POISONED)
            self.session.engine.break_off()
            self.tasks.start("replace a model that is not finite", self._repair())
            if timeout_s:
                self.tasks.start("poison timeout", self._end_unless_mended(timeout_s))

    def _log_poisoned(self) -> None:
        """Log that this node's model is not finite, and that it cannot copy another one at present."""
        self._log.error(
            "this node has stopped averaging with other nodes, because its model has NaN or infinite values; the "
            "models of other nodes can still be used. When the script of this node restarts, it continues from "
            f"another node's model. If this message repeats, {not_finite_advice(self.training.diverged_gain)}",
            why=self.training.poison,
            poison_timeout_s=self.config.trainer.poison_timeout_s,
        )

    async def _repair(self) -> None:
        """Replace a poisoned model by a peer's, as often as `Renewal` allows, until the model stays finite."""
        renewal = self.session.renewal
        while await renewal.repair(lambda: self.phase is Phase.POISONED):
            await self.end_poisoning_if_finite()
            if self.phase is Phase.POISONED and not renewal.can_repair:
                self._log_poisoned()

    async def end_poisoning_if_finite(self) -> None:
        """Resume the exchanges of a poisoned node if all of its parameters are finite."""
        if self.phase is Phase.POISONED and await self.training.recovers():
            self._log.info("the parameters are finite again, so this node averages with other nodes as before")
            self.enter(Phase.TRAINING)

    async def _end_unless_mended(self, timeout_s: float) -> None:
        """End this node if its model still has NaN or infinite values after `timeout_s`."""
        if not await self.watch.until(lambda: self.phase is not Phase.POISONED, timeout_s):
            self.fail(
                PoisonedError(
                    f"this node ends, because {self.training.poison}, and this did not change for {timeout_s:g} s; the "
                    "models of other nodes can still be used. To continue the training, "
                    + not_finite_advice(self.training.diverged_gain)
                )
            )

    # News from other nodes

    def _member_changed(self, member: Member, before: Member | None) -> None:
        """Handle a member's new state. `before`: its earlier state; None: it is new."""
        self.session.end_work_with_lost(member, before)
        self.session.renewal.member_changed(member)
        if member.live and (
            member.phase in HOLDING or member.outbound_only
        ):  # the latter cannot be asked for its phase
            self._joined()  # a node of the run has connected to this one, so no seed is needed any more
        if not self._regrouping:  # one packet may change many members, and what follows goes through all of them
            self._regrouping = True
            asyncio.get_running_loop().call_soon(self._regroup)

    def _regroup(self) -> None:
        """Follow the members' changes, or the start or end of a quarantine."""
        self._regrouping = False
        self.session.members_changed()
        self.early_end.end_if_voted()
        self._compared()

    def _newer_boot_known(self, ghost: Member) -> None:
        """Handle that peers ignore this node because of `ghost`, an earlier process of it with a larger boot number."""
        # after the remaining effects of the old machine
        asyncio.get_running_loop().call_soon(self._rejoin_with_newer_boot, ghost)

    def _rejoin_with_newer_boot(self, ghost: Member) -> None:
        """Join again with a boot number above that of an earlier process, as peers ignore smaller ones."""
        identity = self._boots.exceed(self.session.identity, ghost.id)
        if identity is None:
            return
        if self.phase not in (Phase.JOINING, Phase.IDLE) or self.training.has_model:
            self.fail(
                NameInUseError(
                    "other nodes ignore this node, because they remember a later start of this node, perhaps from "
                    "before this machine's clock was set back; start this node again, and the other nodes accept this "
                    "node"
                )
            )
            return
        self._log.info(
            "no action needed: other nodes remember a later start of this node, perhaps from before this machine's "
            "clock was set back; this node corrects this by itself, then joins",
            remembered_start=ghost,
            this_start=identity,
        )
        self._replace_session(identity)

    def _address_differs(self, address: Address | None) -> None:
        """Join with the address at which others reach this node; None: as an outbound-only node."""
        if self.phase is not Phase.JOINING or not is_undecided(self.config):  # another seed's test was sooner
            return
        if address is None:
            self.config = as_outbound_only(self.config)
            self._log.notice("other machines cannot connect to this one, so it connects to them (--outbound-only)")
        else:
            self.config = replace(self.config, network=replace(self.config.network, advertise=address))
            self._log.info(f"other machines reach this node at {address}, so it advertises that address")
        context = self._session_context
        self._session_context = replace(context, config=self.config, address=address or context.address)
        # A new boot number, as a node on this machine may have heard of the old record.
        self._replace_session(NodeId(self.config.name, self._boots.next()))

    async def watch_port(self, config: NodeConfig) -> None:
        """Keep this node outbound-only while nobody can call it, until cancelled. config: as the user gave it."""
        await self.watch.until(lambda: self.phase in HOLDING)  # from then on, the session is not replaced
        await PortWatch(config, self.session.membership, self.transport, self._regroup).run()

    def _replace_session(self, identity: NodeId) -> None:
        """Begin to join again under this identity. This node must not have a model yet."""
        self.session.close()
        self.session = Session(identity, self._session_context, self._session_callbacks())
        if self.training.model_buffer is not None:
            self.session.engine.set_model_buffer(self.training.model_buffer, self.training.own_buffers)
        self.phase = Phase.JOINING
        self.session.membership.start()

    def _exchanged(self, report: ExchangeReport) -> None:
        """Record an exchange, of either role."""
        if report.moved and self.run.state.adascale is Mode.ON:
            # The meter needs the script's latest step. And a node whose script pauses still averages, and so counts.
            self.announce_progress()
            meter = self.session.gain_meter
            meter.note(report.peer, report.signal_sent, report.signal_received, report.steps_during)
        if report.progress:
            self.run_progress().hear(report.progress)
            self.refresh()
        now = asyncio.get_running_loop().time()
        self.statistics.note(report, now)
        if report.role is Role.INITIATOR and report.decline and report.decline.reason is DeclineReason.STALE:
            self.session.renewal.renew(report.peer)
        if report.moved:
            self.session.renewal.exchanged(report)
            self.encounters.note(self.session.identity.name, report.peer.name, now)
        self.session.gossip.note(report)
        self._follow_finish()

    def _reconciled(self, end: ReconcileEnd) -> None:
        """Record how the reconciliation of an interrupted exchange ended."""
        self.metrics.count_reconciled(end)
        self.watch.notify()

    def _quarantined(self, start: QuarantineStart) -> None:
        """Handle that a peer was put into quarantine: update the neighbors at its start and at its end."""
        loop = asyncio.get_running_loop()
        self.statistics.quarantined(
            start, loop.time(), member=self.session.membership.address_of(start.peer) is not None
        )
        self._regroup()
        loop.call_later(start.seconds + REGROUP_AFTER_S, self._regroup)

    def _compared(self) -> None:
        """Handle that more is known of the neighbors' models."""
        self._follow_finish()
        self.watch.notify()

    def _offered_model(self) -> OfferedModel:
        """Return what this node could send to a joining one."""
        has_model = self.training.has_model and not (self._why_unusable() or self.session.renewal.outdated)
        standing = None if self.run_store.outdated else self.checkpointing.run_progress()
        training = self.training
        return OfferedModel(
            phase=self.phase,
            model_buffer=training.result or training.model_buffer,
            has_model=has_model,
            checkpoint=standing,
            trained_samples=self.run_progress().totals().samples,
            initial_digests=training.initial_digests,
            final_digests=training.final_digests,
            data_sums=training.data.of_run,
            setup=training.setup,
            without_seeds=not self.config.network.seeds,
            frozen=training.frozen,
            folder=self.checkpointing.trainer_folder,
            best=self.session.best_models.path,
            stale=self.session.renewal.stale_peers(),
            held=self.session.renewal.held,
        )

    # What the node's parts ask of it. They cannot keep the answers, as `session` and the model buffer may be replaced.

    def _identity(self) -> NodeId:
        return self.session.identity

    def _phase(self) -> Phase:
        return self.phase

    def run_progress(self) -> ProgressCounter:
        """Return the steps and samples of all nodes, as far as this node has heard of them."""
        return self.session.membership.swim.progress

    def _peers(self) -> Sequence[Member]:
        return self.session.membership.peers()

    def _engine(self) -> ExchangeIO:
        return self.session.engine

    def _model_buffer(self) -> ModelBuffer | None:
        return self.training.model_buffer

    def _is_stepping(self) -> bool:
        return self.trainer_state is TrainerState.STEPPING and self.training.result is None

    def _why_unusable(self) -> str:
        return self.training.poison or self.session.engine.refused_by_peers()

    def _checkpoint_written(self, standing: RunProgress) -> None:
        self.run_store.checkpoint_written(standing)

    def _model_context(self) -> ModelContext:
        """Return what checkpoints and exports need of this node."""
        return ModelContext(
            identity=self._identity,
            run_id=self.run_id,
            training=self.training,
            why_unusable=self._why_unusable,
            progress=self.run_progress,
            peers=self._peers,
            attached=self._is_stepping,  # else no step will end
            leaving=lambda: self.leaving,
            watch=self.watch,
            extra_files=self._run_files,
            checkpoint_written=self._checkpoint_written,
            max_shard_bytes=self.config.max_shard_size,
            thaw=self.config.trainer.thaw,
        )

    def _run_files(self) -> dict[str, bytes]:
        """Return the files about the run that each checkpoint contains besides the model, by name."""
        model_buffer = self.training.model_buffer
        specs = () if model_buffer is None else tuple(placement.spec for placement in model_buffer.layout.placements)
        files = {RUN_FILE: encode_run(self.run_store.record), SPEC_FILE: encode_specs(specs)}
        size, trained = self.session.samples.trained()
        return files | ({SAMPLES_FILE: encode_samples(size, trained)} if size else {})

    async def leave(self, grace_s: float, limit_s: float) -> None:
        """Save the run's state, and announce to the other nodes that this one leaves."""
        self.session.gossip.close()
        self.session.algorithm.close()
        self.session.close_relay()
        noting = self._finish_task
        if noting is None and self.run_store.needs_saving:
            noting = self.tasks.start("save the run's state at the end", self.run_store.save())
        if saving := {task for task in (noting, self._script_end_task) if task is not None}:
            await asyncio.wait(saving, timeout=min(limit_s, NOTE_LIMIT_S))
        await self.session.membership.leave(grace_s, limit_s, failed=self.failed)
