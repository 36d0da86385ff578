"""Serve a node's trainer: create its model buffer, load the run's parameters, follow its steps, and finish the run."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.folders.siblings import find_siblings
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.assignment.data_sums import NO_SUMS
from adpsgd_node.core.joining.precision import differing_values
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.epoch_spans import EpochSpan, longest_of
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.config.settings import AlgorithmName
from adpsgd_node.daemon.finishing.finish import poisoned_error
from adpsgd_node.daemon.gain.choice import GainChoice, check_adascale
from adpsgd_node.daemon.hosting.agreeing import agree
from adpsgd_node.daemon.hosting.code_check import check_code, defining_peer
from adpsgd_node.daemon.hosting.data_check import DataCheck
from adpsgd_node.daemon.hosting.kept_result import KeptResult
from adpsgd_node.daemon.hosting.last_files import LastFiles
from adpsgd_node.daemon.hosting.quiet_steps import QuietSteps
from adpsgd_node.daemon.hosting.reference import ReferenceBatch
from adpsgd_node.daemon.joining.adopt import Origin, restore_counters
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.problem_advice import not_finite_advice
from adpsgd_node.daemon.run.experiment import Experiment
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.daemon.script.identity import arguments_of, script_digest
from adpsgd_node.daemon.script.trainer_link import LinkHost, TrainerLink
from adpsgd_node.daemon.training import tensor_groups
from adpsgd_node.errors import (
    AdpsgdError,
    ConfigError,
    DataMismatchError,
    PoisonedError,
    SchemaMismatchError,
    TrainerError,
)
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import Command, TrainerState
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.settings.address import split_address
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.text import join_names
from adpsgd_node.wire.limits import MAX_TOTAL
from adpsgd_node.wire.trainer import (
    Agreed,
    Attach,
    Attached,
    EndRun,
    EpochsHad,
    Evaluated,
    FinalConsensus,
    Go,
    Ready,
)

SCRIPT_END_S = 30.0
"""How long a script may take to end after an error was sent to it: it may have something to save."""
LOG_AGAIN_S = 30.0
"""Shortest time between two equal log lines about a loss that is not finite."""
NOT_FINITE = "the model parameters are NaN or infinite"


class TrainerHost:
    """Implements the callbacks of `LinkHost` for one node, across restarts of its trainer."""

    def __init__(self, node: DaemonNode) -> None:
        self._node = node
        self.kept_result = KeptResult(node)
        self.last_files = LastFiles(node)
        self.experiment = Experiment(node.config, node.first_checkpoints or node.checkpointing.folder)
        self._data_check = DataCheck(node)
        self._attached: Attach | None = None
        """The first message of the present trainer."""
        self._is_repeated = False
        """Whether that trainer gets the run's result, and trains nothing."""
        self._finish_task: asyncio.Task[None] | None = None
        """Finishes the run after the trainer's last step."""
        self._watch_task: asyncio.Task[None] | None = None
        """Waits until a node is lost without which the algorithm cannot continue."""
        self._lost_node_error: AdpsgdError | None = None
        """The reason to end this node once such a node is lost."""
        self._rejection: asyncio.Task[None] | None = None
        """Ends the node after the run has rejected the script's model, unless the script attaches with another."""
        self._was_rejected = False
        """Whether that has happened. A restarted script offers the rejected model first again."""
        self._gain_choice: GainChoice | None = None
        self._reference: ReferenceBatch | None = None
        self._quiet = QuietSteps(node, self._stepped)
        self._log = EventLog("node")
        self._once = OncePer(LOG_AGAIN_S)

    def link_host(self) -> LinkHost:
        """Return the callbacks that serve a trainer's control socket."""
        return LinkHost(
            attach=self._attach,
            prepare=self._prepare,
            stepped=self._stepped,
            training_ended=self._training_ended,
            saved=self.last_files.saved,
            trainer_ended=self._trainer_ended,
            release_if_detached=self._release_if_detached,
            data_read=lambda read: self._data_check.data_read(read.sums),
            end_run=self._end_run,
            evaluated=self._evaluated,
            epochs_had=self._epochs_had,
        )

    def _attach(self, attach: Attach) -> tuple[ModelBuffer, Attached]:
        """Return the model buffer for a trainer that has connected, and the answer to its message."""
        node = self._node
        check_adascale(attach, node.config)
        if node.training.poison:  # found only after the script had ended
            self._drop_model()
        if self._rejection is not None:  # as `--auto` does for a stored run with another choice of tensors
            self._rejection.cancel()
            self._rejection, self._was_rejected, node.script_end_error = None, True, None
            node.enter(Phase.IDLE)
        before = node.training.model_buffer
        model_buffer, resumed = node.training.attach(
            attach.tensors, staged=attach.staged, may_grow=not self._was_rejected
        )
        node.training.device, node.training.own_buffers = attach.device, attach.own
        node.training.settings, model_buffer.header.loading = attach.settings, 0
        self._gain_choice = GainChoice(attach, node.config, node.run, node.training)
        self._reference = ReferenceBatch(node.run, adaptive=attach.adaptive)
        frozen = self._earlier_frozen_files(model_buffer, resumed)
        if model_buffer is not before and node.training.earlier_model_buffer is None and node.training.result is None:
            node.session.engine.set_model_buffer(model_buffer, attach.own)
        model_buffer.header.command = Command.RUN
        model_buffer.header.agreement.stops_early = 0
        model_buffer.header.agreement.was_left = node.run.left_open
        node.metrics.trainer_started(restarted=False)  # a script that has started this daemon is first seen here
        node.run.mostly_embeddings = attach.mostly_embeddings
        node.run.measure(attach.dataset_size)
        self._attached, self._is_repeated = attach, self.kept_result.serves(model_buffer)
        node.training.script_command = node.training.script_command or tuple(arguments_of(attach.pid))
        node.script = node.script or script_digest(arguments_of(attach.pid))
        node.early_end.withdraw()  # the script may have asked to end the run before it was restarted
        node.refresh()
        handicap = node.config.handicap
        slow_factor, emulate_step_s = handicap.slow_factor(node.config.name), handicap.emulate_step_s
        if slow_factor > 1 or emulate_step_s:
            options = [f"--slow {node.config.name}={slow_factor:g}"] * (slow_factor > 1)
            options += [f"--emulate-step-ms {handicap.emulate_step_ms:g}"] * (emulate_step_s > 0)
            self._log.notice(
                f"this node slows its training steps down on purpose, because of {' and '.join(options)}; leave this "
                "out to train at full speed"
            )
        return model_buffer, Attached(
            daemon_pid=os.getpid(),
            node=node.session.identity.name,
            run_id=node.run_id,
            schema=model_buffer.layout.schema,
            chunk_bytes=model_buffer.layout.chunk_bytes,
            resumed=resumed,
            output=str(node.config.folder.absolute()),
            state_folder=str(node.checkpointing.trainer_folder.absolute()),
            # The steps of other algorithms would wait for nodes that have ended.
            algorithm=choice(AlgorithmName.AD_PSGD if self._is_repeated else node.config.algorithm),
            script_folder=str(node.checkpointing.folder.absolute() / SCRIPT_FOLDER),
            slow_factor=slow_factor,
            emulate_step_s=emulate_step_s,
            host=split_address(node.session.membership.swim.self_member.address)[0],
            frozen=tuple(str(path.absolute()) for path in frozen),
            best_since=node.run.state.best_since,
            max_shard_bytes=node.config.max_shard_size,
            scale_lr=node.config.trainer.scale_lr,
            target_steps=node.config.target.steps or 0,
            target_epochs=int(min(node.config.target.epochs or 0, MAX_TOTAL)),
            agrees_on_epochs=self._agrees_on_epochs(attach),
            repeat_calls=node.config.trainer.repeat_calls,
            training=node.number,
            model_folder=str(node.model_path.parent.absolute()),
        )

    def _agrees_on_epochs(self, attach: Attach) -> bool:
        config = self._node.config
        if config.algorithm is not AlgorithmName.AD_PSGD:
            return False
        return attach.unchanged if config.trainer.agree_on_epochs is None else config.trainer.agree_on_epochs

    def _earlier_frozen_files(self, model_buffer: ModelBuffer, resumed: bool) -> list[Path]:
        """Return the files with this node's earlier frozen parameters: of the script before, else of a checkpoint.

        Without them a restarted script that initializes these parameters differently would mix two models.
        """
        node, rest = self._node, self._node.training.frozen
        if resumed and rest is not None:
            held = [node.checkpointing.trainer_folder / name for name in rest.files]
            if held and all(path.exists() for path in held):
                return held
        return [] if node.run_store.outdated else node.checkpointing.restorer.frozen(model_buffer.layout.schema)

    def _store_frozen(self, encoded: bytes) -> None:
        """Store the trainer's description of the tensors that are not exchanged, if it sent one."""
        if encoded:
            self._node.training.frozen = FrozenTensors.decode(encoded)

    def _store_initial_digests(self, digests: FrozenDigests) -> None:
        """Store the digests of the first script; warn if a restarted script has created other tensors."""
        training = self._node.training
        if not training.has_model or training.initial_digests is None:
            training.initial_digests = digests
        elif changed := differing_values(digests, training.initial_digests):
            self._log.warning(
                "the restarted script has created some tensors with other values than before, and nodes do not "
                "average these tensors, so the model may give wrong results: let the script create these tensors with "
                "the same values at each start, for example by calling torch.manual_seed(0) first",
                tensors=join_names(changed),
            )

    async def _prepare(self, ready: Ready) -> Go | None:
        """Load the run's parameters into the model buffer, or keep those of an earlier script of this node.

        Returns what the trainer must know before its first step; None if this node, or the script, cannot continue.
        """
        node = self._node
        node.training.ready = replace(ready, rest=b"")  # up to 32 MiB, which the next line stores
        self._store_frozen(ready.rest)
        self._store_initial_digests(FrozenDigests(ready.compared, ready.samples))
        of_script = node.checkpointing.restorer.of_script
        of_script.competes = node.config.algorithm is not AlgorithmName.ALLREDUCE
        of_script.siblings = lambda: find_siblings(node.config.folder, node.run_id, node.run.state)
        await in_thread(partial(of_script.read, ready))
        self._data_check.script_joins(NO_SUMS if self._attached is None else self._attached.data_sums)
        if node.phase is Phase.JOINING:
            await node.watch.until(lambda: node.phase is not Phase.JOINING or node.fatal_error is not None)
            await in_thread(of_script.read)  # the peers have told a new node which folders belong to the run
        if node.fatal_error is not None or node.leaving:
            return None
        model_buffer = node.training.model_buffer
        assert model_buffer is not None
        if self._is_repeated or self.kept_result.serves(model_buffer):
            return await self._repeat(model_buffer)
        await self.kept_result.give_back(model_buffer)
        if node.training.earlier_model_buffer is not None:
            return await self._continue_with_larger_model(model_buffer)
        if node.training.has_model and node.session.algorithm.cannot_return:
            node.fail(TrainerError(node.session.algorithm.cannot_return))
            return None
        if node.training.has_model and not await node.training.is_finite():
            node.poison(NOT_FINITE)  # the script before ended without reporting it
        if node.training.poison:
            self._end_script_with_error()
            return None
        if node.training.has_model:
            try:
                await self._data_check.script_restarted()
            except DataMismatchError as error:
                self._reject(error)
                raise
            node.run.follows_script = self._has_saved_training() and not node.session.membership.peers()
            self._log.info(
                "the script was restarted, and continues with the trained model, which this node had kept in memory",
                step=model_buffer.header.step,
            )
            go = await self._wait_for_nodes(Go(restore=await self._trainer_part(model_buffer)), model_buffer)
            if go is not None:
                self._resume()
            return go
        # known only now: the script has told the length of an epoch, or nobody checked before
        if node.run_store.is_finished:
            await in_thread(partial(self.experiment.warn_if_edited, node.training.script_command))
            node.fail(node.run_store.finished_error(node.script))
            return None
        self._announce_save()
        node.enter(Phase.INITIALIZING)
        try:
            origin = await self._find_origin(model_buffer)
            await self._data_check.took_model(origin)
            frozen = await self._adopt_frozen(origin)
        except SchemaMismatchError as error:
            self._reject(error)
            raise
        except AdpsgdError as error:
            node.fail(error)
            return None
        if origin == Origin() and node.dropped_model_reason:  # an untrained model must not pass for the run's result
            node.fail(
                PoisonedError(
                    f"this node ends, because {node.dropped_model_reason}, and no other node and no checkpoint has a "
                    "model that can be used. To train again from the beginning, "
                    + not_finite_advice(node.training.diverged_gain)
                )
            )
            return None
        self._count_from(origin)
        node.session.renewal.on_probation = node.config.exchange.leave_out_outliers and origin.donor is not None
        if origin.checkpoint is not None:
            node.session.samples.restored = node.checkpointing.restorer.trained_samples(origin.checkpoint)
        node.training.has_model, node.dropped_model_reason = True, ""
        self._log.info(
            "the model is ready and training starts", **tensor_groups(node.training, keeps_own=node.run.keeps_own)
        )
        node.enter(Phase.TRAINING)
        node.refresh()
        # Not earlier: a peer that asks between this node's decision and its model would start the run, too.
        await self._data_check.store()
        await self._announce(origin)
        donor = origin.donor.name if origin.donor else ""
        restore = await self._trainer_part(model_buffer)
        go = Go(adopted=origin.replaces_parameters, donor=donor, restore=restore, frozen=frozen)
        return await self._wait_for_nodes(go, model_buffer)

    async def _find_origin(self, model_buffer: ModelBuffer) -> Origin:
        """Find the first parameters. Raises `ExperimentMismatchError` if a new node's script differs from the run's.

        Nothing is awaited after a decision to start the run: a peer that asked meanwhile would start the run, too.
        """
        node, attached, code = self._node, self._attached, b""
        if attached is not None and attached.unchanged and attached.code:
            code = await in_thread(partial(self.experiment.of_new_node, attached))
            node.training.code = code or node.training.code
        origin = await node.session.adopter.find_initial_parameters(model_buffer)
        if code and origin.checkpoint is None and (defining := defining_peer(node, origin)) is not None:
            await check_code(node, defining)
            if origin.donor is None:
                return await node.session.adopter.find_initial_parameters(model_buffer)
        return origin

    def _count_from(self, origin: Origin) -> None:
        """Begin to train with the run's counters that belong to this node's first parameters."""
        node, choice, save = self._node, self._gain_choice, origin.save
        assert choice is not None, "the trainer has attached"
        progress, newest = node.session.membership.swim.progress, node.checkpointing.restorer.newest(None)
        node.session.samples.founder = origin.donor is None
        restore_counters(origin, progress, newest)
        # The script's checkpoint has no counters of single nodes, so its further training counts on top of the node's.
        counted = origin if save is None else replace(origin, checkpoint=newest)
        node.run_store.begin(counted, adascale=choice.wants_gain, divide=choice.wants_division)
        if save is not None:
            kept = progress.totals()
            progress.add_script_checkpoint(
                save.steps - kept.steps, save.samples - kept.samples, save.extra - kept.extra
            )
        node.run.follows_script = self._has_saved_training() and origin.donor is None
        node.session.renewal.took_model(counted.checkpoint.manifest if counted.checkpoint else None)

    def _has_saved_training(self) -> bool:
        """Return whether the script has resumed from a checkpoint of this run, and the run has come at least as far."""
        save = self._node.checkpointing.restorer.of_script.loaded
        return save is not None and save.samples <= self._node.run_store.samples

    def _announce_save(self) -> None:
        """Announce the script's checkpoint if this node is outbound-only, as others ask such a node only then."""
        node = self._node
        standing = node.checkpointing.run_progress()
        if standing and node.session.membership.swim.self_member.outbound_only and not node.run_store.outdated:
            node.run_store.checkpoint_written(standing)

    async def _repeat(self, model_buffer: ModelBuffer) -> Go | None:
        """Give the run's result to a script that has not ended well, so that it can run its code after the loop."""
        node = self._node
        adopted = not node.training.has_model
        try:
            await self.kept_result.repeat(model_buffer)
        except SchemaMismatchError as error:
            self._reject(error)
            raise
        except AdpsgdError as error:
            node.fail(error)
            return None
        self._log.notice(
            "the run is finished, but this node's script had not run to its end, so the script runs again with the "
            "run's model, and trains nothing"
        )
        return await self._with_run(Go(adopted=adopted, restore=await self._trainer_part(model_buffer)), model_buffer)

    def _reject(self, error: SchemaMismatchError) -> None:
        """End this node after its script, which raises the error too, with a traceback that shows its `join`."""
        self._node.script_end_error = error
        self._rejection = self._node.tasks.start("end with the script", self._end_within(SCRIPT_END_S, error))

    async def _with_run(self, go: Go, model_buffer: ModelBuffer) -> Go:
        """Record the script's experiment, and show the script what holds for the whole run."""
        node, training = self._node, self._node.training
        node.session.samples.seed.begin(model_buffer.header.assigned)
        of_script = node.checkpointing.restorer.of_script
        others = tuple(str(sibling.script_folder.absolute()) for sibling in await in_thread(of_script.siblings))
        go = replace(of_script.tell(go, node.run_store.samples), other_script_folders=others)
        if self._attached is not None and self._attached.code:
            joined = partial(
                self.experiment.joined, self._attached, training.script_command, resumes=bool(go.saved_epochs)
            )
            training.code, edits = await in_thread(
                partial(joined, trained=node.run_store.samples, finished=training.result is not None)
            )
            go = replace(go, edits=edits)
        if self._reference is not None:
            self._reference.show(model_buffer.header)
        return replace(go, keeps_own=node.run.keeps_own, expects_reference=node.run.state.expects_reference)

    async def _announce(self, origin: Origin) -> None:
        """Inform the peer that sent the model that this node has begun to train: the two then divide the samples."""
        membership = self._node.session.membership
        donor = next((peer for peer in membership.peers() if peer.id == origin.donor), None)
        if donor is not None and not donor.outbound_only:  # such a donor calls this node anyway
            await membership.greet(donor.address)

    async def _continue_with_larger_model(self, model_buffer: ModelBuffer) -> Go | None:
        """Continue after the script has unfrozen parameters; exchanges resume once peers have the same model."""
        node, training = self._node, self._node.training
        training.finish_growing()
        node.session.engine.set_model_buffer(model_buffer, training.own_buffers)
        self._log.info(
            "the script trains more parameters than before; this node averages with other nodes again once "
            "their scripts train the same parameters",
            **tensor_groups(training, keeps_own=node.run.keeps_own),
        )
        go = await self._wait_for_nodes(Go(adopted=True), model_buffer)
        if go is not None:
            self._resume()
        return go

    def _release_if_detached(self, link: TrainerLink) -> bool:
        """End the work of a script that has detached, so that it may join again. Returns False if it has not."""
        if self._node.trainer_state is not TrainerState.NONE or self._node.link is not link:
            return False
        self._stop_watching()
        self._node.session.script_requests.script_ended(self._node.training.model_buffer)
        self._node.session.samples.script_ended()
        self._node.training.script_ended()
        return True

    async def _adopt_frozen(self, origin: Origin) -> str:
        """Fetch the frozen parameters in which the donor differs, if the script wants them; return their file."""
        node = self._node
        if origin.donor is None or not node.training.ready.adopt_frozen:
            return ""
        path = await node.session.frozen_fetcher.adopt(node.training, origin.donor)
        return "" if path is None else str(path.absolute())

    async def _end_within(self, seconds: float, error: AdpsgdError) -> None:
        """End this node with an error, unless it ends with its script before."""
        await asyncio.sleep(seconds)  # the script may still end by itself
        self._node.fail(error)

    async def _wait_for_nodes(self, go: Go, model_buffer: ModelBuffer) -> Go | None:
        """Open the store of best models, wait for the nodes that the algorithm needs, and start to watch them.

        Returns None, after ending this node with the error, if one of these is not possible.
        """
        node, link = self._node, self._node.link
        assert link is not None, "only an attached trainer is prepared"
        go = await self._with_run(go, model_buffer)
        await node.session.best_models.open()
        try:
            go = await node.session.algorithm.wait_for_nodes(go, model_buffer, link.port)
        except AdpsgdError as error:
            node.fail(error)
            return None
        self._stop_watching()
        if (until_lost := node.session.algorithm.watch_required_nodes(model_buffer)) is not None:
            self._watch_task = node.tasks.start("watch the others", self._watch_others(link, model_buffer, until_lost))
        return go

    async def _watch_others(
        self, link: TrainerLink, model_buffer: ModelBuffer, until_lost: Coroutine[None, None, AdpsgdError]
    ) -> None:
        """Wait until a node is lost that the algorithm needs, then end the script, and this node, with the reason."""
        node = self._node
        self._lost_node_error = await until_lost
        if model_buffer.header.trainer_state is not TrainerState.NONE:  # else the trainer no longer reads messages
            await link.failed(self._lost_node_error)
            await node.watch.until(lambda: node.link is not link, SCRIPT_END_S)
        node.fail(self._lost_node_error)

    async def _trainer_part(self, model_buffer: ModelBuffer) -> str:
        """Return the path of the trainer's newest saved state, such as its optimizer's; empty if there is none."""
        path = await self._node.checkpointing.restorer.trainer_part(model_buffer.layout.schema)
        return str(path.absolute()) if path else ""

    def _resume(self) -> None:
        """Continue to train with the model that this node holds, after the script has restarted or changed it."""
        node = self._node
        if node.training.result is not None:  # the run has ended while the script was joining
            return
        if node.run_store.ended_early:
            node.run_store.reopen()
        node.enter(Phase.TRAINING)
        if node.session.algorithm.averages:
            node.session.gossip.act(Activity.STEPPING)
        if step := node.training.waiting_step:  # the last script ended while it waited there for the algorithm
            node.stepped(0, step)  # no new steps, but the algorithm does its work after that one
        node.refresh()

    def _stepped(self) -> None:
        """Process the steps that the trainer has made since the last call, and start what follows from them."""
        node = self._node
        self._process_slots()
        if node.training.model_buffer is not None:
            node.session.script_requests.follow(node.training.model_buffer)
        if node.training.result is not None:  # no step counts any more
            self._read_length(stepped=False)
            node.refresh()
            node.watch.notify()
            return
        if node.session.renewal.held:
            node.session.engine.break_off()
        loop_time = asyncio.get_running_loop().time()
        doubted_since = node.training.loss_non_finite_since
        news = node.training.read_progress(loop_time)
        self._log_loss(doubted_since, loop_time)
        self._read_length(stepped=news.steps > 0)
        if self._gain_choice is not None:
            self._gain_choice.update(node.session.gain_meter, averages=node.session.algorithm.averages)
        for seconds in news.step_seconds:
            node.metrics.observe_step(seconds)
        if node.training.poison:
            node.poison(node.training.poison)
            if node.training.check_recovery(loop_time):
                self._log.info("loss and parameters are finite again, so this node averages with other nodes as before")
                node.enter(Phase.TRAINING)
        node.announce_progress()
        node.refresh()
        node.run_store.step_made(loop_time)
        node.session.samples.follow()
        # A target would not shorten a loop that makes all its steps on each node, and the script has said what would.
        if node.training.model_buffer is None or not node.training.model_buffer.header.makes_all_steps:
            node.run_store.tell_of_missing_target(loop_time, node.training.progress()[0])
        # NONE: the script has detached from its node but still runs, or it copies the model before its first step
        resting = node.trainer_state is TrainerState.NONE
        if node.phase is Phase.TRAINING and node.session.algorithm.averages and resting != node.session.gossip.resting:
            node.session.gossip.act(Activity.IDLE if resting else Activity.STEPPING)
        if news.steps:
            node.stepped(0 if node.training.poison else news.steps, node.training.waiting_step)
        self._quiet.plan(news.step_seconds)
        node.watch.notify()  # a checkpoint may wait for the trainer's part

    def _read_length(self, *, stepped: bool) -> None:
        """Read the length of the script's epoch and of its training, which it knows once its loop has begun."""
        node, run = self._node, self._node.run
        if (model_buffer := node.training.model_buffer) is None:
            return
        run.suggest(model_buffer.header.script_target)
        run.script_steps = min(model_buffer.header.script_steps, run.script_target)
        if self._reference is not None:
            self._reference.follow(model_buffer.header, node.run_progress())
        if not run.dataset_size and (size := model_buffer.header.assigned.wanted[0]):
            run.measure(size)
        if stepped and run.asked.epochs is not None and run.wanted is None:
            advice = (
                "the training data have no length, so use --steps or --samples instead"
                if node.config.trainer.auto
                else "write loader = node.loader(loader), or pass dataset_size=len(data) to adpsgd_node.join(). For a "
                "stream without a length, use --samples"
            )
            node.fail(
                ConfigError(
                    f"epochs = {run.asked.epochs:g} is set, but the number of samples per epoch is not known: {advice}"
                )
            )

    def _process_slots(self) -> None:
        """Process what the trainer publishes, in small parts, so as not to block the event loop."""
        model_buffer = self._node.training.model_buffer
        if model_buffer is not None and model_buffer.process_slots():
            asyncio.get_running_loop().call_soon(self._process_slots)

    def _log_loss(self, before: int, now: float) -> None:
        """Log when the loss stops being finite, and when it is again, while the parameters stay finite."""
        training = self._node.training
        if training.loss_non_finite_since and not before and self._once.due("doubt", now):
            self._log.warning(
                "the loss is NaN or infinite, but the model's parameters are not, so training goes on. If the script "
                "uses torch.amp.GradScaler, nothing needs to be done: it skips such steps. Otherwise, lower the "
                "learning rate if this message repeats",
                step=training.loss_non_finite_since,
            )
        elif before and not training.loss_non_finite_since and not training.poison and self._once.due("trust", now):
            self._log.info("no action needed: the loss is finite again", since_step=before)

    def _training_ended(self, message: FinalConsensus) -> None:
        """Begin to finish the run: the trainer has made its last step, and waits for the result."""
        node = self._node
        self._store_frozen(message.rest)
        node.training.final_digests = FrozenDigests(message.compared, message.samples)
        self._stepped()
        node.training.awaiting_agreement = True
        node.session.samples.leave()
        link, model_buffer = node.link, node.training.model_buffer
        assert link is not None, "only an attached trainer can end its steps"
        assert model_buffer is not None, "only an attached trainer can end its steps"
        node.run_store.stop(is_early=bool(model_buffer.header.agreement.stops_early))
        model_buffer.reclaim_deltas()
        self._finish_task = node.tasks.start("finish", self._finish(link))

    async def _finish(self, link: TrainerLink) -> None:
        """Wait until the models of all nodes agree, and let the script write the result."""
        node, model_buffer = self._node, self._node.training.model_buffer
        assert model_buffer is not None, "only an attached trainer finishes"
        try:
            agreed = await (self._agree if node.training.result is None else self.kept_result.hand_over)(model_buffer)
        except PoisonedError as error:
            await link.failed(error)
            return
        if agreed is not None:
            await self.last_files.before_result(agreed)
            await link.send(agreed)
            await self.last_files.wait_for_script(agreed, model_buffer)

    async def _agree(self, model_buffer: ModelBuffer) -> Agreed | None:
        """Check the model of a script that has made its last step, and agree on the result. None: it is not finite."""
        node = self._node
        await node.end_poisoning_if_finite()  # the script may have loaded sound weights just before its end
        if not await node.training.is_finite():
            node.poison(NOT_FINITE)
        if node.training.poison:
            self._end_script_with_error()
            return None
        self._stop_watching()
        await node.session.renewal.before_end(lambda: node.target_reached)
        self._log.info(
            "this node has made its last training step, and now averages its model with other nodes until the models "
            "of all nodes agree",
            step=node.training.progress()[0],
        )
        self.last_files.ask_ahead()
        return await agree(node, model_buffer)

    def _end_run(self, asked: EndRun) -> None:
        """Handle that the script asks to end the run for all nodes, or withdraws that."""
        if asked.withdrawn:
            self._node.early_end.withdraw()
        elif self._node.training.result is None:
            self._node.early_end.ask(vote=asked.vote)

    def _evaluated(self, evaluated: Evaluated) -> None:
        """Handle that an evaluation was the script's best so far."""
        self._node.session.best_models.evaluated(evaluated)
        self._node.refresh()  # stores the score, for a restart of this node

    def _epochs_had(self, had: EpochsHad) -> None:
        """Add the script's latest epochs to the run's state, which spreads to all nodes."""
        run, span = self._node.run, EpochSpan(had.first, had.end, self._node.session.identity.name)
        run.note(replace(run.state, had=longest_of(run.state.had, [span])))

    def _end_script_with_error(self) -> None:
        """End the script with an error; once restarted, it starts from a peer's model."""
        node = self._node
        if node.link is not None:
            error = poisoned_error(node.training.poison, node.training.diverged_gain)
            node.tasks.start("tell the trainer", node.link.failed(error))

    def _drop_model(self) -> None:
        """Drop a model that is not finite: the next script starts from a peer's model."""
        node = self._node
        node.dropped_model_reason = node.training.poison
        node.training.discard()
        node.enter(Phase.IDLE)

    def _trainer_ended(self, link: TrainerLink) -> None:
        """Clean up after a trainer's end, so that the next one can attach."""
        node = self._node
        if node.link is not None and node.link is not link and node.link.pid:
            return  # the next trainer has attached already: this one was held up by its last disk access
        if self._finish_task is not None:
            self._finish_task.cancel()  # its answer was meant for this trainer only
            self._finish_task = None
        self._quiet.plan(())
        node.training.awaiting_agreement = False
        node.session.script_requests.script_ended(node.training.model_buffer)
        node.session.samples.script_ended()
        node.training.script_ended()
        self.last_files.script_ended()
        if link is node.link:
            node.link = None
        node.metrics.trainer_exited()
        if self._lost_node_error is not None:
            node.fail(self._lost_node_error)  # now, so that this is reported as the reason, not the script's exit code
        self._stop_watching()
        # do not continue from what the script gave up
        if node.training.loss_non_finite_since and node.phase is Phase.TRAINING:
            since = node.training.loss_non_finite_since
            node.poison(f"the script ended after its loss had been NaN or infinite since step {since}")
        if node.training.poison:
            self._drop_model()
        elif node.phase is Phase.TRAINING and node.session.algorithm.averages:
            node.session.gossip.act(Activity.IDLE)
        elif node.phase is Phase.INITIALIZING:
            node.enter(Phase.IDLE)
        node.watch.notify()

    def _stop_watching(self) -> None:
        """No longer wait for the loss of other nodes."""
        if self._watch_task is not None:
            self._watch_task.cancel()
            self._watch_task = None
