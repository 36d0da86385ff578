"""Find the checkpoint that a node can resume from, and read it; log those that cannot be used."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.extra_files import (
    COMPARED_FILE,
    EXTRA_SAMPLES_FILE,
    MAX_COMPARED_BYTES,
    MAX_EXTRA_SAMPLES_BYTES,
    MAX_OUTBOUND_BYTES,
    MAX_SAMPLES_BYTES,
    OUTBOUND_FILE,
    SAMPLES_FILE,
    decode_outbound,
    decode_samples,
    with_extra_samples,
)
from adpsgd_node.checkpoint.manifest import Manifest
from adpsgd_node.checkpoint.model_file import read_header, read_metadata
from adpsgd_node.checkpoint.models.from_model import DTYPES_KEY
from adpsgd_node.checkpoint.models.frozen_file import (
    FROZEN_PREFIX,
    MAX_REST_FILE_BYTES,
    REST_FILE,
    FrozenTensors,
    intact_frozen,
)
from adpsgd_node.checkpoint.models.model_buffer_file import load_model
from adpsgd_node.checkpoint.models.thawed import load_thawed, thawed_since
from adpsgd_node.checkpoint.run_file import MAX_RUN_BYTES, RUN_FILE, RunRecord, decode_run
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.core.assignment.order_seed import NO_SEED
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.checkpoint.script_checkpoint import ScriptCheckpoint
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import CheckpointError, SchemaMismatchError, TrainerError
from adpsgd_node.ids import RunId, SchemaHash
from adpsgd_node.model_buffer import Layout, ModelBuffer
from adpsgd_node.model_buffer.layout import OTHER_ORDER, Placement
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names


@dataclass(frozen=True, slots=True)
class MissingState:
    """The optimizer state that the newest checkpoint lacks, though this node has made steps since it was last saved."""

    why: str
    """Why the trainer did not save it."""
    steps: int
    """Steps of this node whose optimizer state is lost; 0: not known."""
    kept: bool
    """Whether an earlier checkpoint has an optimizer state."""

    def __str__(self) -> str:
        """Return with which optimizer state training goes on, as the end of a sentence."""
        if not self.steps:
            return "with an older optimizer state"
        steps = f"{self.steps} step{'s' if self.steps > 1 else ''}"
        if self.kept:
            return f"with an optimizer state that is {steps} older"
        return f"with a new optimizer state (the lost state had {steps})"


class Restorer:
    """Reads the intact checkpoints of this node, the newest first; their contents are read only when needed."""

    def __init__(
        self,
        store: Store,
        run_id: RunId,
        model_buffer: Callable[[], ModelBuffer | None] = lambda: None,
        *,
        thaw: bool = False,
        frozen_digests: Callable[[], FrozenDigests | None] = lambda: None,
    ) -> None:
        """Read the checkpoints of this run in `store`.

        model_buffer: returns the model buffer of the script; None while there is no script.
        thaw: whether the node was started with `--thaw`.
        frozen_digests: returns those of the script, after it has loaded the files from `frozen`.
        """
        self._frozen_digests = frozen_digests
        self._model_buffer, self._thaw = model_buffer, thaw
        self._thawed: dict[tuple[SchemaHash, SchemaHash], list[Placement]] = {}
        """For the schemas of a checkpoint and a script: the parameters that only the script averages."""
        self._store = store
        self.of_script = ScriptCheckpoint(store.folder / SCRIPT_FOLDER)
        self._run_id = run_id
        self._candidates: list[Checkpoint] = []
        """The complete checkpoints, the newest first."""
        self._without_trainer: list[Checkpoint] = []
        """Checkpoints of which only the model is intact, used if there is no other."""
        self._log = EventLog("checkpoint")

    def open(self) -> None:
        """Find the checkpoints in the folder."""
        self.of_script.read()
        refused: list[CheckpointError] = []
        self._candidates = list(self._store.usable(self._run_id, refused.append))
        whole = {checkpoint.path for checkpoint in self._candidates}
        self._without_trainer = [one for one in self._store.models(self._run_id) if one.path not in whole]
        refused += self._prefer_whole()
        for error in refused:
            self._refuse(error)

    def _prefer_whole(self) -> list[CheckpointError]:
        """Skip checkpoints with a damaged further file if an earlier one is whole; return what is damaged.

        Without such a file, the node would not know which samples are trained, or which values are frozen. The
        checkpoint of a finished run is never skipped, as nothing is left to train from it.
        """
        damaged: list[CheckpointError] = []
        for checkpoint in self._candidates:
            if (
                checkpoint.manifest.reason == "finish"
                or checkpoint.manifest.schema != self._candidates[0].manifest.schema
            ):
                break
            try:
                checkpoint.verify_extra_files()
            except CheckpointError as error:
                damaged.append(error)
                continue
            # The skipped ones come last, in case the model of the whole one turns out to be damaged.
            self._candidates = [*self._candidates[len(damaged) :], *self._candidates[: len(damaged)]]
            return damaged
        return []

    def run_record(self) -> RunRecord | None:
        """Return the newest sound copy of the run's record in a checkpoint; None if there is none."""
        return self._store.run_record(self._run_id)

    def written(self, checkpoint: Checkpoint, removed: list[Path]) -> None:
        """Add a new checkpoint, and forget those that were removed."""
        self._candidates = [checkpoint, *(known for known in self._candidates if known.path not in removed)]

    def newest(self, schema: SchemaHash | None) -> Checkpoint | None:
        """Return the newest usable checkpoint of the model with this schema, or of any model if `schema` is None.

        If no checkpoint is complete, return one of which only the model is intact.
        """
        known = (*self._candidates, *self._without_trainer)
        return next((c for c in known if schema is None or self._fits(c, schema)), None)

    def _fits(self, checkpoint: Checkpoint, schema: SchemaHash) -> bool:
        """Return whether a checkpoint has all values of the model with this schema, if only as frozen parameters."""
        return checkpoint.manifest.schema == schema or bool(self._thawed_since(checkpoint, schema))

    def _thawed_since(self, checkpoint: Checkpoint, schema: SchemaHash) -> list[Placement]:
        """Return the parameters that the script with this schema averages, and that are frozen in a checkpoint."""
        key, model_buffer = (checkpoint.manifest.schema, schema), self._model_buffer()
        if key[0] == schema or model_buffer is None or model_buffer.layout.schema != schema:
            return []
        if key not in self._thawed:
            try:
                # A stored run without an order seed must keep its tensors, for its other nodes: it rejects a script
                # that averages more frozen parameters, which then joins with `auto.choice.choose_as_released`.
                record = checkpoint.decode_extra(RUN_FILE, MAX_RUN_BYTES, decode_run)
                may_thaw = self._thaw or (record is not None and record.state.order_seed != NO_SEED)
                self._thawed[key] = thawed_since(checkpoint, model_buffer.layout) if may_thaw else []
            except CheckpointError:  # another checkpoint may be intact
                return []
        return self._thawed[key]

    def check_model(self, layout: Layout) -> None:
        """Raise `SchemaMismatchError` when the newest checkpoint is of another model than this node's script.

        A run that started over beside it would seem to resume, and its checkpoints would replace the old ones one day.
        """
        newest = self.newest(None)
        if newest is None or self._fits(newest, layout.schema):
            return
        raise SchemaMismatchError(
            f"the checkpoint {newest.path} of the run {self._run_id!r} does not fit this script's model: "
            f"{_difference(newest, layout)}. Start this node with a script that creates the checkpoint's model, "
            "or with another --run to train this script's model in a new run"
        )

    async def load(self, checkpoint: Checkpoint, model_buffer: ModelBuffer) -> bool:
        """Verify a checkpoint completely and read its model into `live`; if it is damaged, log why and return False.

        Raises `CheckpointError` if the frozen parameters that belong to this model are lost.
        """
        layout = model_buffer.layout
        thawed = self._thawed_since(checkpoint, layout.schema)

        def read() -> list[str]:
            checkpoint.verify()
            further = set(thawed)
            earlier = replace(layout, placements=tuple(one for one in layout.placements if one not in further))
            load_model(checkpoint.model, earlier, model_buffer.live)
            return load_thawed(checkpoint, thawed, model_buffer.live) if thawed else []

        try:
            lacking = await in_thread(read)
        except CheckpointError as error:
            self._drop(checkpoint)
            self._refuse(error)
            return False
        await in_thread(partial(self._check_frozen, checkpoint))
        if lacking:
            self._warn_of_frozen(f"{checkpoint.path} has no intact file with {join_names(lacking)}")
        newest = self.newest(None) or checkpoint
        if newest.manifest.run_progress > checkpoint.manifest.run_progress and not self._fits(newest, layout.schema):
            self._log.warning(
                f"this node resumes from an older checkpoint, as {newest.path} does not fit this script's model: "
                f"{_difference(newest, layout)}"
            )
        if checkpoint in self._without_trainer:
            self._log.warning(
                "the optimizer state of the checkpoint is lost: training resumes from the model of the checkpoint, "
                "with a new optimizer state",
                path=checkpoint.path,
            )
        return True

    def _check_frozen(self, checkpoint: Checkpoint) -> None:
        """Raise `CheckpointError` if a file with frozen parameters is lost, and the script has other values."""
        try:
            stored, listed = checkpoint.read_extra(COMPARED_FILE, MAX_COMPARED_BYTES), checkpoint.extra_files()
        except CheckpointError:  # `frozen` warns if their files are lost, too
            return
        own = self._frozen_digests()
        if stored is None or own is None or stored == own.digest.hex().encode():
            return
        paths = [checkpoint.path / file.name for file in listed if file.name.startswith(FROZEN_PREFIX)]
        if why := next((f"{path} is missing" for path in paths if not path.exists()), "") or intact_frozen(paths)[1]:
            raise CheckpointError(
                f"{why}. The run's model was trained with the frozen parameters in this file, and the script creates "
                "other values. Restore the file from a backup, or let the "
                "script create the earlier values. To train a new model, start with --fresh, which deletes nothing"
            )

    def missing(self, schema: SchemaHash) -> MissingState | None:
        """Return what the newest checkpoint lacks of the optimizer state; None when nothing was lost."""
        newest = self.newest(schema)
        if newest is None:
            return None
        if newest.trainer is not None:
            why = newest.manifest.trainer_absent
            return MissingState(why, 0, True) if why else None
        known = (one for one in self._candidates if self._fits(one, schema) and one.trainer is not None)
        kept = next(known, None)
        steps = newest.manifest.own_steps - (0 if kept is None else kept.manifest.own_steps)
        return MissingState(newest.manifest.trainer_absent, steps, kept is not None) if steps > 0 else None

    async def trainer_part(self, schema: SchemaHash) -> Path | None:
        """Return the newest intact file with the trainer's state; None if there is none, or the script's is newer.

        Warns when a newer optimizer state is lost.
        """
        if self.of_script.has_newer_optimizer(self.newest(schema)):
            return None
        if missing := self.missing(schema):
            self._log.warning(
                f"the newest optimizer state is lost: training goes on {missing}. The model's parameters are not lost",
                why=missing.why,
            )
        intact: Path | None = None
        damaged: list[CheckpointError] = []
        for checkpoint in self._candidates:
            path = checkpoint.trainer
            if path is None or not self._fits(checkpoint, schema):
                continue
            try:
                await in_thread(partial(checkpoint.verify_file, path.name))
            except CheckpointError as error:
                damaged.append(error)
                continue
            intact = path
            break
        instead = f"the older optimizer state in {intact}" if intact else "a new optimizer state"
        for why in damaged:
            self._log.warning(f"a saved optimizer state cannot be used: training goes on with {instead}", why=why)
        return intact

    def frozen(self, schema: SchemaHash) -> list[Path]:
        """Return the files with the newest checkpoint's frozen parameters, for the trainer to read.

        Warns if one is missing: a checkpoint may be written before the trainer has written that file.
        """
        newest = self.newest(schema)
        if newest is None:
            return []
        try:
            rest = newest.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
            files = () if rest is None else rest.files
        except CheckpointError as error:
            # The names differ only in a growing number, so they give the order, too.
            present = sorted(newest.path.glob(f"{FROZEN_PREFIX}*"), key=lambda path: (len(path.name), path.name))
            if not present:
                self._warn_of_frozen(error)
            return present
        found = [newest.path / name for name in files if (newest.path / name).exists()]
        if len(found) < len(files):
            self._warn_of_frozen(f"{newest.path} was written before the file with these parameters")
        return found

    def outbound_only_members(self, checkpoint: Checkpoint) -> tuple[str, ...]:
        """Return the names of the members that nobody could call when a checkpoint was written."""
        try:
            return checkpoint.decode_extra(OUTBOUND_FILE, MAX_OUTBOUND_BYTES, decode_outbound) or ()
        except CheckpointError as error:
            self._warn_of_unread("which --outbound-only members it knew", "this node does not wait for them", error)
            return ()

    def counters(self, checkpoint: Checkpoint) -> Manifest:
        """Return a checkpoint's manifest, with the extra samples that are stored beside it."""
        decode = partial(with_extra_samples, checkpoint.manifest)
        try:
            return checkpoint.decode_extra(EXTRA_SAMPLES_FILE, MAX_EXTRA_SAMPLES_BYTES, decode) or checkpoint.manifest
        except CheckpointError as error:
            self._warn_of_unread("how its samples were weighted", "the run ends sooner", error)
            return checkpoint.manifest

    def trained_samples(self, checkpoint: Checkpoint) -> tuple[int, Ranges]:
        """Return the samples in an epoch, and the positions that a checkpoint has trained; 0: it does not say."""
        try:
            return checkpoint.decode_extra(SAMPLES_FILE, MAX_SAMPLES_BYTES, decode_samples) or (0, EMPTY)
        except CheckpointError as error:
            self._warn_of_unread("which samples it has trained", "this epoch may miss some", error)
            return 0, EMPTY

    def _warn_of_unread(self, what: str, effect: str, error: CheckpointError) -> None:
        self._log.warning(f"cannot read from a checkpoint {what}; {effect}", why=error)

    def _warn_of_frozen(self, why: object) -> None:
        self._log.warning(
            "cannot read the frozen parameters of a checkpoint: training goes on with the frozen parameters that "
            "the script creates. Make sure that the script creates the same frozen parameters at each start",
            why=why,
        )

    def _drop(self, checkpoint: Checkpoint) -> None:
        """Stop using a checkpoint, except for its model if that is still intact."""
        if checkpoint in self._candidates:
            self._without_trainer = [one for one in self._store.models(self._run_id) if one.path == checkpoint.path] + [
                known for known in self._without_trainer if known.path != checkpoint.path
            ]
        else:
            self._without_trainer = [known for known in self._without_trainer if known is not checkpoint]
        self._candidates = [known for known in self._candidates if known is not checkpoint]

    def _refuse(self, error: CheckpointError) -> None:
        """Log why a checkpoint cannot be used, and what takes its place."""
        newest = self.newest(None)
        if newest is None:
            instead = "this node has no other, and starts from the model of another node, if one has the run's model"
        elif newest in self._without_trainer:
            instead = f"this node can use only the model in {newest.path}, without the optimizer state"
        else:
            instead = f"this node uses {newest.path} instead, or the model of another node"
        self._log.warning(f"skipping a checkpoint that cannot be used; {instead}", why=error)


def _dtypes(checkpoint: Checkpoint) -> dict[str, str]:
    """Return the dtypes that a checkpoint's tensors had in the script, by name; none if it does not say."""
    try:
        if rest := checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode):
            return {each.exchanged: each.dtype for each in rest.tensors if each.exchanged}
        return dict(json.loads(read_metadata(checkpoint.model).get(DTYPES_KEY, "{}")))
    except (CheckpointError, TrainerError, ValueError, TypeError):
        return {}


def _difference(checkpoint: Checkpoint, layout: Layout) -> str:
    """Return the first difference between a stored model and the one that a script trains."""
    try:
        header, _ = read_header(checkpoint.model)
    except TrainerError:
        return "the checkpoint's list of tensors cannot be read"
    dtypes = _dtypes(checkpoint)
    for spec in (placement.spec for placement in layout.placements):
        if dtypes.get(spec.name, spec.dtype) != spec.dtype:
            return f"{spec.name} is {dtypes[spec.name]} in the checkpoint, {spec.dtype} in the script"
    ours = {placement.spec.name: list(placement.spec.shape) for placement in layout.placements}
    theirs = {name: entry["shape"] for name, entry in header.items() if name != "__metadata__"}
    for name in (*ours, *theirs):
        if name not in theirs:
            return f"the script trains {name}, which the checkpoint does not have"
        if name not in ours:
            return (
                f"the checkpoint has {name}, which the script does not train (if the run has had --thaw, give it again)"
            )
        if ours[name] != theirs[name]:
            return f"{name} has the shape {theirs[name]} in the checkpoint, {ours[name]} in the script"
    if list(ours) != list(theirs):
        return OTHER_ORDER
    return "some tensors differ in dtype or kind"
