"""Decide what a node that has to end still does for its run, and with which exit code it ends."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from adpsgd_node.checkpoint.folders.run_folder import RunFolder
from adpsgd_node.core.ending.leaving import CHECKPOINT
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.node_files import SCRIPT_ENDED_FIRST
from adpsgd_node.daemon.finishing.finish import poisoned_error
from adpsgd_node.daemon.leaving.drain import Drain, DrainContext, ScriptEnding
from adpsgd_node.daemon.leaving.finished_run import linger, load_finished_model
from adpsgd_node.daemon.leaving.next_step import files_of_run
from adpsgd_node.daemon.lifecycle.script_runner import ScriptRunner
from adpsgd_node.daemon.lifecycle.trainings import Trainings
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.stop import Stop
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.daemon.script.restart import is_refusal
from adpsgd_node.daemon.script.supervise import (
    Exited,
)
from adpsgd_node.daemon.status.last_line import MAX_END_LENGTH
from adpsgd_node.errors import RunFinishedError, TrainerError
from adpsgd_node.telemetry.log import EventLog


class Conclusion:
    """The end of a node's part in its run."""

    def __init__(
        self,
        config: NodeConfig,
        trainings: Trainings,
        runner: ScriptRunner,
        stop: Stop,
        has_defect: Callable[[], bool],
    ) -> None:
        """has_defect: returns whether a bug in this program has shown, which ends all waiting."""
        self._config = config
        self._trainings = trainings
        self.training = trainings.first
        """The training with which the node ends; `run` chooses it."""
        self._runner = runner
        self._stop = stop
        self._has_defect = has_defect
        self._log = EventLog("app", max_length=MAX_END_LENGTH)
        self.drain: Drain | None = None
        """Set when this node begins to leave the run."""
        self.why = ""
        """Why this node ends without the run's model, although its script has ended well; otherwise empty."""

    @property
    def _node(self) -> DaemonNode:
        return self.training.node

    def wrote_model(self) -> bool:
        """Return whether this start of the node has ended with the run's model, at the target or before it."""
        if self._node.run_store.ended_early:
            return self._node.wrote_model
        store, has_joined = self._node.run_store, self._node.session.finish.agreed is not None
        return has_joined and store.is_finished and not store.script_is_due

    async def run(self) -> int:
        """Complete the run after its end, or leave it. Returns the exit code. Raises what ended this node."""
        trainings = self._trainings
        await self._wait_for_last_files()
        self.training = trainings.concluding if self._stop.asked else trainings.present
        try:
            return await self._conclude()
        finally:
            await trainings.show_last_model()

    async def _wait_for_last_files(self) -> None:
        """Wait for the files of a training that has just ended. A stop gives them the time of its checkpoint."""
        stop, files, watch = self._stop, self._trainings.present.host.last_files, self._trainings.present.node.watch
        await watch.until(lambda: not files.are_under_way or stop.asked or self._has_defect())
        if stop.asked:
            await watch.until(lambda: not files.are_under_way or stop.hurried, CHECKPOINT * stop.left_s())

    async def _conclude(self) -> int:
        node, ended = self._node, self._runner.exit
        if self._stop.asked:
            await node.checkpointing.final_model_writer.wait_until_written(lambda: True)
            await self._leave()
            is_done = node.run_store.is_finished and not node.run_store.script_is_due
            return self._stop.exit_code or (0 if is_done else self._config.unfinished_exit_code)
        if node.script_end_error is not None:
            await node.checkpointing.final_model_writer.wait_until_written(lambda: self._stop.asked)
            raise node.script_end_error
        if (error := self._trainings.fatal_error) is not None:
            await node.checkpointing.final_model_writer.wait_until_written(lambda: True)
            raise error
        if self._runner.already_finished is not None:
            return await self._keep_finished(self._runner.already_finished)
        if ended is not None and not ended.attached:
            folder = await in_thread(partial(files_of_run, self._config.folder, self._config.run))
            if not (ended.succeeded and (node.run_store.is_finished or self._has_final_model(folder))):
                return self._end_unjoined(ended, has_trained=folder is not None and folder.checkpoint is not None)
            self._log.warning(
                "the script has run to its end without entering its training loop, so it has not got the run's model, "
                "and has used its own weights, such as those of its own checkpoint"
            )
            if not node.run_store.is_finished:
                return 0
            return await self._keep_finished(node.run_store.finished_error(node.script, has_run_script=True))
        if node.dropped_model_reason:
            raise poisoned_error(node.dropped_model_reason, node.training.diverged_gain)
        trained = node.training.has_model if ended is None else ended.succeeded
        is_in_place = False
        if node.phase is Phase.FINISHED:
            is_in_place = await node.checkpointing.final_model_writer.wait_until_written(
                lambda: self._stop.asked or self._has_defect()
            )
            await self._trainings.show_last_model()
            await self._linger()
            node.session.best_models.compare()
        elif trained:
            self._warn_of_missing_model()
        if ended is not None and not ended.succeeded:
            await self._trainings.concluding.node.checkpointing.keep_stopped()
            return ended.exit_code
        if self._config.target.stay:
            await self._stay()
        if node.phase is not Phase.FINISHED and node.training.has_model:
            # the run goes on: leaving shares and saves the work done here
            self._stop.request(0.0, "the script has ended")
            await self._leave()
        return 0 if is_in_place else self._stop.exit_code or self._end_without_model()

    async def _linger(self) -> None:
        """Stay for the nodes that are still in the first training, or have not finished the last one."""
        limit_s = self._config.target.finish_timeout_s
        for training in dict.fromkeys((self._trainings.first, self.training)):
            node, session = training.node, training.node.session
            if node.phase is Phase.FINISHED:
                await linger(
                    node.watch, session.membership, session.finish, session.donor, limit_s, lambda: self._stop.asked
                )

    def _end_without_model(self) -> int:
        """Return the exit code of a node whose script has ended well, but whose output folder lacks the final model."""
        node, store = self._node, self._node.run_store
        has_training_left = bool(store.target_samples) and not store.is_about_at_target
        if has_training_left or node.phase is Phase.FINISHED or self._runner.supervisor is None:
            self.why = SCRIPT_ENDED_FIRST
            return self._config.unfinished_exit_code
        # A scheduler must not start this node again: the script would end in the same way each time.
        self.why = "the script has ended without finishing the run, so there is no final model"
        return TrainerError.exit_code

    def _has_final_model(self, folder: RunFolder | None) -> bool:
        """Return whether an earlier start has written the final model, even if it was stopped before recording that."""
        if folder is None or folder.model is None:
            return False
        return folder.is_finished and self._node.run.target_samples <= folder.samples

    def _end_unjoined(self, ended: Exited, *, has_trained: bool) -> int:
        """Return the exit code of a script that has never joined. Raises `TrainerError` if it has not failed itself."""
        if self._node.run.left_open and (ended.succeeded or is_refusal(ended.code, ended.error)):
            advice = (
                "the run is open, but the script may have found in its own checkpoint that it has nothing left to "
                "train: give the script as many epochs as the run. The model trained so far is in "
                f"{self._config.folder}"
            )
        elif not ended.succeeded:
            return ended.exit_code
        elif has_trained and self._config.trainer.auto:
            advice = (
                "if the script has found in its own checkpoint that it has nothing left to train, that file has the "
                "trained model. To finish the run from the node's checkpoint, start the script without its own"
            )
        elif self._config.trainer.auto:
            advice = "check that the script trains with these arguments, and in its own process"
        else:
            advice = (
                "start the node with --auto, or add adpsgd_node.join(model, optimizer) before the training loop of the "
                "script"
            )
        raise TrainerError(f"script {ended}, so this node did not take part in the run; {advice}")

    async def _leave(self) -> None:
        """Leave the run."""
        if self._runner.supervisor is not None:
            self._runner.supervisor.disable_restarts()
        ending = ScriptEnding(self._node, self._runner.supervisor, lambda: self._runner.is_over)
        session = self._node.session
        context = DrainContext(
            engine=session.engine,
            peers=session.membership.peers,
            neighbors=frozenset(session.gossip.neighbors),
            encoding=session.gossip.final_encoding,
            leave_samples=session.samples.leave,
            hand_over_best=session.best_handover.give,
            may_interrupt_step=session.algorithm.averages and not session.algorithm.steps_wait,
            # A script that has started this daemon is the process whose exit code the user's shell sees.
            script_exit_code=self._config.unfinished_exit_code if self._runner.supervisor is None else 0,
        )
        self.drain = Drain(self._node, context, self._stop, ending.end_loop, ending.end_script)
        await self.drain.run()

    async def _keep_finished(self, verdict: RunFinishedError) -> int:
        """Leave a finished run unchanged. Returns 0; raises `verdict` if that is a failure."""
        if verdict.exit_code:
            raise verdict
        self._log.notice(str(verdict))
        if self._config.target.stay:
            await load_finished_model(self._node, self._node.session.engine)
            await self._stay()
        return 0

    def _warn_of_missing_model(self) -> None:
        if self._config.trainer.auto:
            when, advice = "before the nodes had agreed on their model", ""
        else:
            when, advice = "without calling node.finish()", ". First add node.finish() after the script's training loop"
        self._log.warning(
            f"the script ended {when}, so this node has written only a checkpoint, and no final model. The run stays "
            f"open: the same command continues it{advice}"
        )

    async def _stay(self) -> None:
        """Serve status, metrics and the model until told to stop. Raises the error that ends the node before."""
        node = self._node
        if node.run_store.ended_early:  # the last line of the training has warned if that is a fault
            self._log.notice(
                "the scripts have ended before the run's target, so the run stays open: restart the nodes to continue "
                "it. This node still serves the model and its status page, until you stop this node (--stay)"
            )
        else:
            self._log.notice(
                "the run is finished; this node still serves the final model and its status page, until you stop this "
                "node (--stay)"
            )
        if self.training.monitoring.curves is not None:
            self.training.monitoring.curves.conclude()
        await node.watch.until(lambda: self._stop.asked or node.fatal_error is not None or self._has_defect())
        if node.fatal_error is not None:
            raise node.fatal_error
