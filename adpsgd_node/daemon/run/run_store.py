"""Keep this node's knowledge of the run's target, start and finish, and store it in the output folder.

The state of a run (`core.run.run_state`) outlives its nodes: it spreads by gossip, and a node that starts reads it from
`run.json` in its output folder. Without it, a node that starts late would train a finished run from the beginning.

- The *target* is the number of samples, of all nodes together, at which the run stops. Each change raises its
  *revision*, so a finish counts only for the target that it has reached.
- A run whose scripts end before the target is not finished. It stays *open*, and the next start continues it.
- The *generation* grows when the user resets the run. Files of an earlier generation are moved aside.
- The *gain* (`core.gain`) is the factor by which several nodes raise the learning rate. With it, a sample may count as
  less than one toward the target. *Weighted* samples are what counts, and *extra* samples are the rest.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from adpsgd_node.checkpoint.disk import digest_of
from adpsgd_node.checkpoint.folders.run_folder import CHECKPOINTS, move_aside
from adpsgd_node.checkpoint.folders.stored_progress import totals_of
from adpsgd_node.checkpoint.folders.trainings import model_path
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.damaged_models import DAMAGED_SUFFIX, set_damaged_aside, sound_pretrained_files
from adpsgd_node.checkpoint.models.from_model import read_finished
from adpsgd_node.checkpoint.models.stored_model import files_of, is_index, read_metadata, written_path
from adpsgd_node.checkpoint.run_file import MAX_RUN_BYTES, RUN_FILE, RunRecord, decode_run, read_run, write_run
from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.gain.rule import Gain
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.run.progress import SCRIPT_CHECKPOINT, ProgressCounter, Totals
from adpsgd_node.core.run.run_state import (
    MAX_SAMPLES,
    NOTHING_KNOWN,
    AskedTarget,
    Finish,
    NewestCheckpoint,
    Run,
    RunState,
    Target,
    falls_short,
)
from adpsgd_node.core.run.script_progress import ScriptProgress, script_progress
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
from adpsgd_node.daemon.gain.publishing import sample_weight
from adpsgd_node.daemon.joining.adopt import Origin, TrainedElsewhere
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import (
    NOTHING_TRAINED,
    CheckpointError,
    ConfigError,
    NothingLeftError,
    NothingTrainedError,
    RunFinishedError,
    TrainerError,
)
from adpsgd_node.ids import NodeId, RunId
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

NOTE_AGAIN_S = 10.0
"""Seconds after which the run's progress is written again while this node trains. If all nodes are killed, the next
start can then say how much training is lost."""
MAX_NAMED = 8
"""Most nodes named in a message."""
SLACK_STEPS = 2
"""Steps by which each node may miss the run's target, as the nodes do not stop at the same moment."""
NO_TARGET_AFTER_STEPS = 6
"""Steps within which a script's counter gives the run its target, however long these take."""
NO_TARGET_AFTER_S = 30.0
"""Seconds that a run may train without a target before a node warns: other nodes, which may set one, may still be
loading their data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunContext:
    """What `RunStore` needs of its node."""

    run_id: RunId
    identity: Callable[[], NodeId]
    progress: Callable[[], ProgressCounter]
    output: Path
    checkpointing: Checkpointing
    gain: Callable[[], Gain] = Gain
    key_file: Path | None = None
    allows_finished: bool = False
    """Whether it is no failure that the same command has finished the run before."""


class RunStore:
    """Holds the state of the run as this node knows it, and decides from it when the run is finished.

    The counters of steps and samples are not kept here, but in `RunContext.progress`.
    """

    def __init__(self, run: Run, context: RunContext) -> None:
        self._run = run
        self._context = context
        self._record = RunRecord(run_id=context.run_id)
        """What this node stores of the run, without the present state and counters, which the property `record`
        adds."""
        self._written: RunRecord | None = None
        """The record as it was last read or written; None if no record of this run is known to be on the disk."""
        self._generation = 0
        """Generation of the run that this node's model and files belong to: it grows when the run is started over."""
        self._compared: tuple[Target, int | None] = (Target(), None)
        """The run's target, and the samples that this node's options ask for, when `compare_target` last compared
        them."""
        self._trains = False
        """Whether this node has begun to train since its start."""
        self._reached: int | None = None
        """Revision of the target at which this node stopped training; None while it trains."""
        self._closed_revision: int | None = None
        """Revision of the target if the run was finished already when this node began to train; otherwise None."""
        self.ended_early = False
        """Whether the scripts have ended before the run's target, so that the run stays open. `decide_end` sets it."""
        self.supervises = False
        """Whether this node starts its script, and so learns how the script ends."""
        self.awaits_reset = False
        """Whether this node has a join token, and another command than the one that has finished the run."""
        self.repeats_script = False
        """Whether that script is to run even if the run is finished, as its previous start has not ended well."""
        self.samples_before_target = 0
        """The run's samples before this node both trained and knew of a target. Its script could not stop sooner."""
        self._tell_no_target_at: float | None = None
        """Loop time at which to say that the run still has no target. It is None before the first check, and infinite
        once that is logged."""
        self._save_failed = False
        """Whether the last attempt to write the record failed. Further failures in a row are not logged."""
        self._stepped_at = self._noted_at = 0.0
        """`_stepped_at` is the loop time of this node's latest step. `_noted_at` is the value that it had when the
        record was last written."""
        folder = context.checkpointing.folder
        self._checkpoints = "" if folder == context.output / CHECKPOINTS else str(folder)
        """The folder of the checkpoints, for the record; empty if they are in their default place."""
        self._writing = asyncio.Lock()
        self._log = EventLog("run")

    async def open(self) -> None:
        """Read what earlier starts of this node have stored. Call this after the checkpoints' folder was opened.

        A damaged record or model is reported in the log, and later written again. Raises `CheckpointError`.
        """
        found, is_copy = self._find()
        if found is not None and found.run_id == self._record.run_id:
            self._record, self._written = found, None if is_copy else found
            self._run.note(found.state)
            self._run.asked_before = found.asked
            self._run.left_open = found.open_revision is not None
            self._generation = found.state.generation
            await self._hear_checkpoint()
        await self._check_models()
        await self._keep_finished_model(known=found is not None)
        newest = self._context.checkpointing.restorer.newest(None)
        if newest is not None:
            self.checkpoint_written(newest.manifest.run_progress)
            self._hear_of_finish(newest)

    async def _hear_checkpoint(self) -> None:
        """Compare the newest checkpoint's copy of the run's record with the one in the output folder.

        The folder's record is written with a delay, so a kill may leave it without a cut of the learning rate that the
        checkpoint has. It may also have the time at which this node began, although the node has gone on with a run
        that began a moment earlier. Checkpoints from before the run's last reset are moved aside: the reset may not
        have known of their folder.
        """
        restorer = self._context.checkpointing.restorer
        if (newest := restorer.newest(None)) is None:
            return
        try:
            # A checkpoint that was made from the final model has no record, but those before it have one.
            record = newest.decode_extra(RUN_FILE, MAX_RUN_BYTES, decode_run) or restorer.run_record()
        except CheckpointError:  # it is reported when the checkpoint is read
            return
        generation = 0 if record is None else record.state.generation
        if generation < self._generation:
            await self._move_aside(results=False)
        elif record is not None and generation == self._generation:
            self._run.note(replace(self._run.state, plateau=record.state.plateau, begun_ms=record.state.begun_ms))

    async def _check_models(self) -> None:
        """Set damaged model files aside, and warn if a file of the final model is missing or is of another model."""
        output, folder = self._context.output, model_path(self._context.output).parent
        damaged = await in_thread(lambda: set_damaged_aside(folder, self._record.pretrained_files))
        if folder != output:
            damaged += await in_thread(lambda: set_damaged_aside(output, ()))
        for path in damaged:
            self._log.warning(
                f"{path} is damaged, so this node has renamed it to {path.name}{DAMAGED_SUFFIX}, and goes on as if the "
                "file were missing"
            )
        if lost := [name for name in self._record.pretrained_files if not (folder / name).exists()]:
            self._log.warning(f"the final model's folder lacks {join_names(lost)}, which the script has to write again")
            self._record = replace(self._record, script_is_due=True)
        model = written_path(model_path(self._context.output))
        if model is not None and is_index(model):
            try:
                files_of(model)
            except TrainerError as error:
                self._log.warning("the run's final model in the output folder cannot be used", why=error)

    def _hear_of_finish(self, newest: Checkpoint) -> None:
        """Mark the run as finished if the newest checkpoint was written at its finish.

        That checkpoint is written before the final model, so the node may have ended before it recorded the finish.
        """
        manifest, finish = newest.manifest, self._run.state.finish
        if manifest.reason != "finish" or (finish is not None and finish.samples >= manifest.run_samples):
            return
        try:
            record = newest.decode_extra(RUN_FILE, MAX_RUN_BYTES, decode_run)
            revision = 0 if record is None else record.state.target.revision
        except CheckpointError as error:
            self._log.warning(
                "cannot read from the newest checkpoint whether the run is finished; this node goes on training",
                why=error,
            )
            return
        extra = self._context.checkpointing.restorer.counters(newest).run_extra
        finish = Finish(revision, manifest.run_samples, manifest.run_steps, manifest.node.name, "", extra)
        self._run.note(replace(self._run.state, finish=finish))
        # An older model in the folder does not count: it may date from before the run's target was raised.
        self._record = replace(self._record, finished_revision=revision, model_samples=manifest.run_samples)

    def _find(self) -> tuple[RunRecord | None, bool]:
        """Return the run's record, and whether it is a checkpoint's copy, as the output folder has no sound one."""
        restorer = self._context.checkpointing.restorer
        try:
            if (found := read_run(self._context.output)) is not None:
                return found, False
        except CheckpointError as error:
            copy = restorer.run_record()
            instead = (
                "uses the copy in a checkpoint" if copy else "takes the target from other nodes or from its own options"
            )
            self._log.warning(
                f"cannot read the file in which this node stored the run's target; this node {instead} instead. The "
                "run's model and checkpoints can still be used",
                why=error,
            )
            return copy, True
        return restorer.run_record(), True

    async def _keep_finished_model(self, *, known: bool) -> None:
        """Make a checkpoint of the final model if it is newer than every checkpoint, so that the run can be continued.

        A stored run may have ended without a last checkpoint. `known` says whether a record of the run was found. If
        none was, the run is also marked as finished.
        """
        model = read_finished(model_path(self._context.output))
        if model is None or model.run_id != self._context.run_id:
            return
        newest = self._context.checkpointing.restorer.newest(None)
        if newest is not None and newest.manifest.run_progress >= model.run_progress:
            return
        try:
            path = await self._context.checkpointing.adopt_model(model)
        except (CheckpointError, OSError) as error:
            self._log.warning(
                "cannot make a checkpoint of the run's final model: if you train the run longer, this node starts "
                "from the model of another node, or from an older checkpoint",
                path=model.path,
                why=error,
            )
            return
        self._log.info(
            "wrote a checkpoint of the run's final model; if you train the run longer, this node starts from this "
            "checkpoint",
            path=path,
            samples=model.run_progress.samples,
        )
        if not known:
            finish = Finish(0, model.run_progress.samples, model.run_progress.steps, model.node, "")
            self._run.note(RunState(finish=finish))
            self._record = replace(self._record, finished_revision=0)

    @property
    def record(self) -> RunRecord:
        """The record of the run as it should be stored now."""
        totals = self._context.progress().totals()
        return replace(
            self._record,
            state=self._run.state,
            samples=totals.samples,
            steps=totals.steps,
            extra=totals.extra,
            asked=self._asked,
            script_target=self._run.script_target if self._trains else self._record.script_target,
            script_steps=self._run.script_steps if self._trains else self._record.script_steps,
            checkpoints=self._checkpoints,
            output=str(self._context.output.resolve()) if self._checkpoints else "",
        )

    @property
    def _asked(self) -> AskedTarget | None:
        """The options to store. If the node ends before it has applied changed ones, its next start must do so."""
        run = self._run
        return run.asked_before if run.retyped and run.has_more_to_train else run.asked

    @property
    def state(self) -> RunState:
        return self._run.state

    @property
    def samples(self) -> int:
        """Samples that all nodes together have trained."""
        return self._context.progress().totals().samples

    @property
    def is_as_stored(self) -> bool:
        """Whether this node has read of a run that had begun, and has not trained since."""
        return self._record.state.begun_ms > 0 and not self._trains

    @property
    def key_file(self) -> Path | None:
        """The key with which this node has last trained the run; None if that is not known, or the file is gone."""
        path = Path(self._record.key_file)
        return path if path.is_file() else None

    @property
    def wanted(self) -> int | None:
        """Samples that this node's options ask the run to train; None if they do not say, or that is not known yet.

        Options in epochs or steps cannot be converted until the script has shown how many samples these have.
        """
        return self._run.wanted

    @property
    def target_samples(self) -> int:
        """Total samples of all nodes at which the run stops; 0 means that it has no target.

        If the gain weights the samples, this is an estimate, which assumes that the remaining samples get the present
        weight. The run's samples reach this number exactly when its weighted samples reach `weighted_target`.
        """
        return self._real_samples(self._run.target_samples)

    def _real_samples(self, target: int) -> int:
        """Return how many samples the run will have trained at `target`, which is in the unit of the run's target."""
        if not target or self._run.state.real_target:
            return target
        totals = self._context.progress().totals()
        left = target - totals.weighted
        return min(MAX_SAMPLES, totals.samples + (math.ceil(left / self.weight) if left > 0 and totals.extra else left))

    @property
    def weighted_target(self) -> int:
        """The weighted samples at which the run stops; 0 means that it has no target."""
        target = self._run.target_samples
        extra = self._context.progress().totals().extra if self._run.state.real_target else 0
        return target and max(1, target - extra)

    @property
    def weight(self) -> float:
        """How much one sample counts toward the run's target at present; 1 unless the gain weights the samples."""
        return sample_weight(self._context.gain(), self._run, self._context.progress().totals())

    @property
    def fraction(self) -> float:
        """Part of the run that all nodes together have trained; 0 if the run has no target."""
        target = self.weighted_target
        return min(1.0, self._context.progress().totals().weighted / target) if target else 0.0

    def progress(self, totals: Totals | None = None) -> ScriptProgress:
        """Return the run's progress as people see it: at present, or at these counters."""
        # A restarted script shows its length only within its first steps.
        known = self._run if self._run.script_target or self._stepped_at else self._record
        totals = totals or self._context.progress().totals()
        return script_progress(self._run.state, totals, known.script_target, known.script_steps)

    @property
    def epochs(self) -> tuple[float, float]:
        """The epochs that the run has trained, and its target in epochs; both 0 while an epoch's length is unknown."""
        size = self._run.state.dataset_size
        return (self._context.progress().totals().weighted / size, self.weighted_target / size) if size else (0.0, 0.0)

    @property
    def data_limit(self) -> int:
        """The position, counted in samples from the run's start, up to which samples are assigned; 0 means no limit.

        A run that may train any number of extra samples has no limit once it has trained some. Its end is only an
        estimate, and nodes would wait for each other's last samples whenever the estimate was too low.
        """
        run, extra = self._run, self._context.progress().totals().extra
        if not extra or run.state.real_target or not run.target_samples:
            return run.target_samples
        return 0 if run.max_extra == math.inf else run.target_samples + int(max(run.max_extra, extra))

    @property
    def toward_target(self) -> int:
        """The samples that the run has trained, counted as its target counts them: real or weighted."""
        return self._run.state.toward_target(self._context.progress().totals())

    @property
    def target_reached(self) -> bool:
        """Whether the run has trained its target number of samples."""
        return 0 < self._run.target_samples <= self.toward_target

    @property
    def slack_samples(self) -> float:
        """Samples by which the run may miss its target, in either direction; see `SLACK_STEPS`."""
        progress = self._context.progress()
        totals, nodes = progress.totals(), len({entry.node.name for entry in progress.of_nodes()})
        return SLACK_STEPS * nodes * totals.samples / (totals.steps or 1)

    @property
    def is_about_at_target(self) -> bool:
        """Whether the run has a target, and would count as finished if its scripts ended here."""
        return bool(self._run.target_samples) and not self._falls_short()

    def _falls_short(self) -> bool:
        run = self._run
        return falls_short(self.toward_target + self.slack_samples, run.target_samples, run.state.dataset_size)

    def as_option(self, samples: int, *, round_up: bool = False) -> tuple[str, str]:
        """Return the flag and value that ask for a target of `samples`: in epochs if this node's options use epochs."""
        size = self._run.state.dataset_size
        if self._run.asked.epochs is None or not 0 < size <= 100 * samples:
            return "--samples", str(samples)
        hundredths = -(-100 * samples // size) if round_up else 100 * samples // size
        return "--epochs", f"{hundredths / 100:.15g}"

    def end_command(self) -> str:
        """Return the command that ends the run at its present progress, quoted for a message."""
        return self.set_command(self.toward_target)

    def set_command(self, samples: int) -> str:
        """Return the command that sets the target of the running run to `samples`, quoted for a message."""
        flag, value = self.as_option(max(1, samples))
        if flag == "--samples" and self._run.asked.samples is None:  # that flag counts real samples, not weighted ones
            value = str(self._real_samples(max(1, samples)))
        return f"`adpsgd-node set {flag} {value}`"

    @property
    def is_finished(self) -> bool:
        """Whether the run is finished, this node has written the final model, and its options ask for no more."""
        finish, own_revision = self._run.state.finish, self._record.finished_revision
        if finish is None or own_revision is None or own_revision < finish.revision or self.outdated:
            return False
        # A node whose model file is missing does not count as finished, so it writes the file again.
        written = _holds(model_path(self._context.output), self._record.model_samples)
        return written and not self._run.has_more_to_train

    @property
    def script_is_due(self) -> bool:
        """See `RunRecord.script_is_due`."""
        return self._record.script_is_due

    def script_ended_well(self, script: str) -> None:
        """Record that the script with this digest has run to its end. It may be a mended one."""
        finisher = script if self._record.script and not self._trains else self._record.script
        self._record = replace(self._record, script_is_due=False, script=finisher)

    @property
    def outdated(self) -> bool:
        """Whether the run was reset after this node got its model and files."""
        return self._run.state.generation > self._generation

    def finished_error(self, script: str, *, has_run_script: bool = False) -> RunFinishedError:
        """Return the error that ends a node because the run is finished.

        `script` is the digest of this node's script and its arguments. The error is a `NothingLeftError`, unless
        another script is known to have finished the run.

        has_run_script: whether this start has run the script to its end, which an earlier start had not reached.
        """
        run, finish = self._context.run_id, self._run.state.finish
        samples = 0 if finish is None else finish.samples
        state = self._run.state
        reached = max(state.target.samples, state.finished_at)
        shortened = state.settled > max(samples, reached)
        flag, value = self.as_option(reached, round_up=True)
        if self._run.asked.steps is not None:
            flag, value = "--steps", str(finish.steps if shortened and finish else state.settled_steps)
        elif flag == "--samples":  # counts real samples, of which the gain has trained more than the target says
            value = str(max(reached, samples))
        longer = f"To train longer, start the nodes again with {flag} above {value}"
        if shortened:
            longer += ", and not with the value of this start: an unchanged command does not undo an early end"
        model = self._context.output.absolute() / MODEL_FILE
        model = written_path(model) or model
        if self._record.script and script and self._record.script != script:
            return RunFinishedError(
                "nothing was trained, because another script, or this script with other arguments, has already "
                f"finished the run {run!r}. The run's final model is {model} (trained on {samples} samples). To train "
                f"a new model, start the first machine with --fresh, which deletes nothing, or all with another --run. "
                f"{longer}"
            )
        fact = (
            f"{run!r} is finished: its final model is {model} (trained on {samples} samples). {longer}. To "
            f"train from scratch, stop all nodes, and start the first machine with --fresh, or after `adpsgd-node runs "
            f"reset {run}`; that deletes nothing"
        )
        if self._context.allows_finished or has_run_script:
            return NothingLeftError(f"the run {fact}")
        return NothingTrainedError(
            f"{NOTHING_TRAINED} {fact}. A launcher that repeats its command gets exit code 0 by --allow-finished"
        )

    def begin(self, origin: Origin, *, adascale: bool = False, divide: bool = False) -> None:
        """Record that this node begins to train, and set the run's target if it has none yet.

        A node that has not copied a peer's model starts or resumes the run, so it also sets the run's counters back to
        match its first parameters. `adascale` and `divide` say whether the run uses the gain and divides steps. They
        count only if this node starts the run from scratch.
        """
        key_file = self._context.key_file
        self._record = replace(self._record, key_file="" if key_file is None else str(key_file.absolute()))
        self._record = replace(self._record, script_is_due=self.supervises)
        self._run.begin()
        self._run.is_founder = origin == Origin()
        if origin.donor is None:
            self._count_from(origin.checkpoint)
            # whether the run starts from scratch, and no node has trained any of it
            fresh = origin == Origin() and not self._context.progress().counted().samples
            now_ms = time.time_ns() // 1_000_000
            self._run.note(self._run.state.started(now_ms, fresh=fresh, adascale=adascale, divide=divide))
            if fresh and self._record.samples:
                self._log.warning(
                    f"starting run {self._context.run_id} from scratch: the {self._record.samples} samples that it had "
                    "trained are lost, because no running node has a checkpoint or a model of this run. Nothing needs "
                    "to be done: the run trains these samples again"
                )
        self.subtract_lost()
        if self._run.retyped:
            self._retarget()
        self.reopen()
        self.compare_target()
        self._trains = True

    def reopen(self) -> None:
        """Prepare to train, and forget how an earlier training ended.

        If the scripts had ended before the run's target, the target gets a new revision. This makes two results of that
        end obsolete: the choice of the best model, and a finish that a stored run may have from that end.
        """
        state = self._run.state
        revision = state.target.revision
        chosen = state.choice is not None and state.choice.revision >= revision and not state.finished
        if (self._record.open_revision == revision or chosen) and not self.target_reached:
            self._run.note(replace(state, target=Target(revision + 1, state.target.samples)))
        self._closed_revision = self._run.state.target.revision if self._run.state.finished else None
        self._record = replace(self._record, open_revision=None, stopped_early=False)
        self._reached, self.ended_early = None, False

    def _count_from(self, checkpoint: Checkpoint | None) -> None:
        """Set the run's counters back to the checkpoint that the run resumes from, or to zero without a checkpoint.

        Gossip keeps the larger of two counts, so the counters themselves cannot be lowered. What was counted beyond the
        checkpoint is recorded as lost in the run's state instead, and subtracted.
        """
        kept = Totals(0, 0)
        if checkpoint is not None:
            manifest = self._context.checkpointing.restorer.counters(checkpoint)
            self._context.progress().hear(manifest.progress)
            kept = Totals(manifest.run_steps, manifest.run_samples, manifest.run_extra)
        counted = self._context.progress().counted()
        samples, steps = max(0, counted.samples - kept.samples), max(0, counted.steps - kept.steps)
        if samples > self._run.state.lost.samples:
            lost = samples - self._run.state.lost.samples
            self._log.notice(
                f"the run resumes from a checkpoint: the {lost} samples trained after this checkpoint was written are "
                f"lost, and the run trains {lost} more samples instead",
                lost_samples=lost,
            )
        self._run.note(self._run.state.with_lost(samples, steps, max(0, counted.extra - kept.extra)))
        self.subtract_lost()

    def subtract_lost(self) -> None:
        """Subtract the steps and samples that are known to be lost from the progress counters."""
        lost = self._run.state.lost
        self._context.progress().lost = Totals(lost.steps, lost.samples, lost.extra)

    def set_target(self, samples: int, epochs: float) -> tuple[int, int]:
        """Set the run's target to `samples`, or to `epochs` if `samples` is 0.

        Returns the old and the new target in samples. Raises `ConfigError` if the target is given in epochs, and the
        length of an epoch is not known.
        """
        wanted = samples or AskedTarget(epochs=epochs).samples_of(self._run.state.dataset_size)
        if not wanted:
            raise ConfigError(
                "the target cannot be set in epochs, because the training script has not shown how many samples an "
                "epoch has: use --samples instead of --epochs"
            )
        before, self._run.asked_before = self._run.target_samples, None  # this is the user's later word
        self._run.note(self._run.state.with_target(wanted, real=bool(samples)))
        return before, wanted

    def end_here(self) -> None:
        """Lower the run's target to the samples that are already trained, which ends the run on all nodes."""
        self._run.note(self._run.state.with_target(max(1, self.toward_target)))

    def close_here(self) -> None:
        """Count the run as complete, although its scripts have ended before its target. `finish` records that."""
        if not self.target_reached:
            self.end_here()
        self._compared = (self._run.state.target, self._run.wanted)  # this change needs no line in the log
        self.reach()
        self.ended_early = False
        self._record = replace(self._record, open_revision=None)

    def undo_early_stop(self) -> None:
        """Open a run again that early stopping has finished. The options or the script then give it a target."""
        self._run.note(self._run.state.with_target(0))
        self._run.decided = False

    def compare_target(self) -> None:
        """Log once that the run's target has changed, or that this node's options ask for a different target.

        If the options ask for the run's target, compare the lengths of an epoch instead.
        """
        run = self._run
        if run.retyped and self._trains:
            self._retarget()
        if run.retyped:
            return
        if run.replaced is not None:
            self._log.notice(
                f"the run's target was changed to {run.state.target.samples} samples, because this node's options ask "
                "for another target than at its previous start",
                samples_before=run.replaced or "none",
            )
            run.replaced, self._compared = None, (run.state.target, None)
        target, wanted, before = run.state.target, run.wanted, self._compared[0]
        if not (self._trains and target.samples):
            self.samples_before_target = self._context.progress().totals().samples
        if not run.decided or not target.samples or self._compared == (target, wanted):
            return
        self._compared = (target, wanted)
        if self._trains and target.revision > before.revision:  # changed on purpose, for all nodes
            if target.samples == before.samples or (not before.samples and target.samples == wanted):
                return
            self._log.notice(
                f"the run's target was changed to {target.samples} samples",
                samples=target.samples,
                samples_before=before.samples or "none",
            )
        elif wanted is not None and wanted != target.samples:
            self._log.warning(
                f"this node's options ask for {wanted} samples, but the target of the run is {target.samples} "
                f"samples, and the run ends there. To change the run's target, run {self.set_command(wanted)}"
            )
        elif wanted is not None:
            self._compare_epoch()

    def _retarget(self) -> None:
        """Let options that the user has changed replace the run's target; warn if the run is beyond them."""
        run = self._run
        run.retarget(self._context.progress().totals(), self.slack_samples)
        if run.retyped or run.state.finished or run.wanted == run.state.target.samples:
            return
        self._compared = (run.state.target, run.wanted)
        self._log.warning(
            f"this node's options ask for {run.wanted} samples, but the run has trained {self.toward_target} already, "
            f"so its target stays at {run.state.target.samples}. To end the run now, run {self.end_command()}"
        )

    def _compare_epoch(self) -> None:
        """Warn if this node was started with `--epochs`, and its dataset has another size than the run's."""
        run = self._run
        if run.asked.epochs is None or run.dataset_size in (0, run.state.dataset_size):
            return
        self._log.warning(
            f"--epochs {run.asked.epochs:g} ends the run after {run.wanted} samples: an epoch has "
            f"{run.state.dataset_size} samples, as in the dataset of the node that started the run, although the "
            f"dataset of this node has {run.dataset_size}. To end the run after N of the run's epochs instead, run "
            "`adpsgd-node set --epochs N`"
        )

    def step_made(self, now: float) -> None:
        """Record that this node's script has made a step."""
        self._stepped_at = now
        self._noted_at = self._noted_at or now

    def last_seen(self, command: str) -> str:
        """Describe how far the run was and which nodes may have its model, to end a message that no node answers.

        Returns an empty text if this node knows of no progress of the run. command: continues the run from this node.
        """
        newest, record = self._context.checkpointing.restorer.newest(None), self._record
        totals = Totals(record.steps, record.samples, record.extra)
        if newest is not None and newest.manifest.run_samples >= totals.samples:
            totals = totals_of(newest)
        if not totals.samples:
            return ""
        far, own = self.progress(totals), self._context.identity().name
        trained = () if newest is None else (entry.node.name for entry in newest.manifest.progress)
        members = () if newest is None else (hint.name for hint in newest.manifest.members)
        others = sorted(
            {*trained, *members, self._run.state.newest_checkpoint.node} - {own, "", SCRIPT_CHECKPOINT.name}
        )
        where = f" ({', '.join(others[:MAX_NAMED])})" if others else ""
        instead = (
            ". If they are gone for good, this machine can continue the run from its checkpoint, and then needs the "
            f"open port; the others join it with --seeds and its address. For that, type `{command}`"
        )
        return (
            f"; this node last saw the run at {far}. If the other nodes have finished the run since, "
            f"model.safetensors is in their output folders{where}, and this node is not needed. If the run is not "
            f"finished, start one of the other nodes{'' if newest is None else instead}"
        )

    def tell_of_missing_target(self, now: float, steps: int) -> None:
        """Say once that the run has trained for a while without a target; other nodes have time to set one."""
        if self._tell_no_target_at is None:
            self._tell_no_target_at = now + NO_TARGET_AFTER_S
        if now < self._tell_no_target_at or steps < NO_TARGET_AFTER_STEPS or self.target_samples:
            return
        self._tell_no_target_at = math.inf
        self._log.info(
            "the run has no target, so it ends when its training scripts end; to end the run after N samples, "
            "run `adpsgd-node set --samples N`"
        )

    def reach(self) -> None:
        """Record that the run's present target is reached. A target that is set later does not count as reached."""
        self._reached = self._run.state.target.revision

    def stop(self, *, is_early: bool = False) -> None:
        """Record that this node's script has stopped training, whether or not the target is reached.

        is_early: whether the votes of its early stopping have ended the run; see `undo_early_stop`.
        """
        if is_early:
            self._record = replace(self._record, stopped_early=True)
        if self._reached is None:
            self.reach()

    def decide_end(self, *, data_trained: bool) -> None:
        """Decide, once all scripts have stopped training, whether the run is finished or stays open (`ended_early`).

        `data_trained` says whether the nodes have trained all data up to the target. If so, the run is finished even if
        the scripts have counted fewer samples.
        """
        state = self._run.state
        short = self._falls_short() and not data_trained
        self.ended_early = short and state.target.revision != self._closed_revision
        self._record = replace(self._record, open_revision=state.target.revision if self.ended_early else None)

    def trained_elsewhere(self) -> TrainedElsewhere:
        """Return what other nodes have trained and saved of the run, as far as this node knows."""
        progress, own = self._context.progress(), self._context.identity()
        return TrainedElsewhere(
            progress.counted().samples - progress.of(own).samples, self._run.state.newest_checkpoint
        )

    def checkpoint_written(self, run_progress: RunProgress) -> None:
        """Record that this node has a checkpoint, and announce it to all nodes."""
        kept = NewestCheckpoint(run_progress.samples, run_progress.steps, self._context.identity().name)
        self._run.note(replace(self._run.state, newest_checkpoint=kept))
        if not (self._context.output / RUN_FILE).exists():  # the folder was removed: the record is written again
            self._written = None

    async def move_old_files_aside(self) -> None:
        """Move this node's checkpoints and results aside if the run was reset after they were written.

        Raises `CheckpointError` if they cannot be moved.
        """
        if not self.outdated:
            return
        generation = self._run.state.generation
        if self._record.state.known or self._context.checkpointing.restorer.newest(None) is not None:
            await self._move_aside(results=True)
        self._generation = generation
        self._record, self._run.left_open = RunRecord(run_id=self._context.run_id), False
        await self.save()

    async def drop_own_model(self) -> None:
        """Move this node's files aside, and forget their run, in order to join another. Raises `CheckpointError`."""
        await self._move_aside(results=True, why="this node gives up its own model (--drop-own-model)")
        self.forget()

    def forget(self) -> None:
        """Forget what earlier starts of this node have stored of the run."""
        run = self._run
        run.state, run.asked_before, run.left_open, run.decided = NOTHING_KNOWN, None, False, False
        self._record, self._written, self._generation = RunRecord(run_id=self._context.run_id), None, 0

    async def _move_aside(self, *, results: bool, why: str = "the run was reset, and starts from scratch") -> None:
        """Move the checkpoints aside, and with `results` the run's other files. Raises `CheckpointError`."""
        context = self._context
        try:
            aside = await in_thread(lambda: move_aside(context.output, context.checkpointing.folder, results=results))
        except OSError as error:
            raise CheckpointError(
                f"{why}, but this node cannot move its old files in {context.output} to another folder "
                f"({error.strerror or error}): move these files yourself, and start this node again"
            ) from None
        if aside is not None:
            self._log.notice(f"{why}: moved its old files to another folder; nothing was deleted", folder=aside)
            context.checkpointing.restorer.open()

    @property
    def needs_saving(self) -> bool:
        """Whether the record should be written again, as the next start of this node needs what has changed."""
        written = self._written
        if written is None:
            return self._run.state.begun_ms > 0
        stored = written.state, written.open_revision, written.asked, written.key_file
        changed = stored != (self._run.state, self._record.open_revision, self._asked, self._record.key_file)
        changed |= self._trains and written.script_target != self._run.script_target
        return changed or self._stepped_at - self._noted_at > NOTE_AGAIN_S

    async def save(self) -> None:
        """Write the record of the run. If the disk refuses it, this is logged once, and the run goes on."""
        async with self._writing:
            record, self._noted_at = self.record, self._stepped_at
            try:
                await in_thread(lambda: write_run(self._context.output, record))
            except OSError as error:
                if not self._save_failed:
                    folder, cause = self._context.output, error.strerror or error
                    self._log.warning(
                        "cannot store the run's target and progress in the output folder. Training goes on, but make "
                        "sure that this node can write to the folder before the run ends: the final model is written "
                        "there too",
                        folder=folder,
                        cause=cause,
                    )
                self._save_failed = True
                return
            self._written, self._save_failed = record, False

    async def finish(self, model: Path | None, script: str, samples: int = 0) -> None:
        """Record that the run is finished, and announce it to all nodes. If the run stays open, only save the record.

        `model` is this node's file with the final model, or the index of its files. `script` is the digest of the
        script that trained the model. `samples` is the number of samples that the final model has seen: a file with
        fewer holds an older model, which could not be replaced on the disk yet.
        """
        if self.ended_early:
            await self.save()
            return
        self.stop()
        totals, revision = self._context.progress().totals(), self._reached or 0
        digest = ""
        if model is not None and await in_thread(lambda: _holds(model, samples)):
            try:
                digest = await in_thread(lambda: _read_back(model))
            except OSError as error:
                self._log.warning(
                    "the run's final model was written, but cannot be read back, so the file may be damaged: check "
                    "the disk, and if the file cannot be loaded, copy model.safetensors from another node",
                    path=model,
                    cause=error.strerror,
                )
        finish = Finish(revision, totals.samples, totals.steps, self._context.identity().name, digest, totals.extra)
        pretrained = await in_thread(lambda: sound_pretrained_files(model_path(self._context.output).parent))
        self._record = replace(
            self._record, script=script, finished_revision=revision, model_samples=samples, pretrained_files=pretrained
        )
        self._run.note(replace(self._run.state, finish=finish))
        await self.save()


def _holds(path: Path, samples: int) -> bool:
    """Return whether the model at `path` exists with all its files, and is not an older one with fewer samples."""
    model = read_finished(path)
    if model is not None:
        return model.run_progress.samples >= samples
    try:
        read_metadata(path)  # the script may have replaced the model by a save of its own
    except TrainerError:
        return False
    return True


def _read_back(model: Path) -> str:
    """Read all files of a model to check that they are readable; return the SHA-256 of `model`. Raises `OSError`."""
    digest, *_ = [digest_of(file).sha256 for file in dict.fromkeys((model, *files_of(model)))]
    return digest
