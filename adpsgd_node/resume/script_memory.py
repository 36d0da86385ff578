"""Keep a script's files and the data of its loop through a restart.

While the script trains, a *snapshot* of its data follows each epoch, each validation, each change of its files and each
checkpoint. A restarted script then goes through each `Phase`, and never back:

    REPEATING --(at the snapshot's point)--> SKIPPING --(at a step that trains)--> TRAINING

At the first arrow it gets its files and its data back. A score whose model is gone stays as the repetition has left it.
Without a snapshot, a script begins in the second phase. In any phase, it may leave its loop, and its node may finish.
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import safetensors.torch
import torch

from adpsgd_node.model_buffer.header import Header
from adpsgd_node.resume import best_files, other_scripts
from adpsgd_node.resume.better_models import BetterModels
from adpsgd_node.resume.files.aside_file import Change, PathKind
from adpsgd_node.resume.files.earlier_folders import EarlierFolders
from adpsgd_node.resume.files.file_watch import WATCHED, files_at_join, patch
from adpsgd_node.resume.files.journal import BESIDE, KEPT_FOLDER
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.resume.files.model_files import is_model, series_of
from adpsgd_node.resume.snapshot import (
    BEST_SNAPSHOT_FILE,
    MAX_DATA_BYTES,
    SNAPSHOT_FILE,
    Snapshot,
    Value,
    read_snapshot,
    write_snapshot,
)
from adpsgd_node.resume.variables import TOGETHER, LoopVariables, changed_texts, texts_of
from adpsgd_node.source.loop_code import OuterLoop
from adpsgd_node.source.loop_data import LoopData, Role, Variable
from adpsgd_node.source.patience import PatienceExit

BUDGET, URGENT_BUDGET = (0.5, 0.005), (10.0, 0.05)
"""Seconds that snapshots may take, and the part of the script's time beyond these; the second once the script has
overwritten a file. A snapshot for a checkpoint is always taken."""
MAX_WARNINGS = 20
"""Most warnings about single files. A last one says where to find the others."""

EDITED = "the experiment was edited"


class Phase(enum.Enum):
    """How far a script has caught up with what it had done before its restart."""

    REPEATING = enum.auto()
    """It repeats its loop up to the point of the snapshot. Its files are protected, and it cannot stop early. After a
    kill, this includes the epochs that it trains a second time, as its files are newer than the node's checkpoint."""
    SKIPPING = enum.auto()
    """It skips what other nodes have trained meanwhile. The files that do not match its data stay protected."""
    TRAINING = enum.auto()
    """All its files are its own, and snapshots are taken."""


class _LastStep(enum.Enum):
    """The script's latest step. This is no `Phase`: a node that falls behind the run skips steps in each of them."""

    NONE = enum.auto()
    SKIPPED = enum.auto()
    """The run had trained that part, or had ended. Such a step uses up no patience of the script's early stopping."""
    MADE = enum.auto()


class Point(NamedTuple):
    """Where the script is in its loop; see `Snapshot`."""

    epoch: int
    in_pass: int
    step: int
    progress: int
    counters: frozenset[str]
    """The last names of the variables that count the script's steps."""
    has_resumed: bool
    """Whether the script has loaded a checkpoint of its own."""
    by_framework: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """The point to which a script goes by leaving an epoch or some rounds; see `Snapshot`."""

    epoch: int
    in_pass: int
    step: int
    is_end_of_epoch: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryHost:
    """What a `ScriptMemory` needs of its loop."""

    folder: Path | None
    """The node's `SCRIPT_FOLDER`; None if nothing is stored."""
    other_folders: tuple[Path, ...]
    """The same for each other node of the run on this volume."""
    model: torch.nn.Module
    header: Header
    edits: int
    leads: bool
    """Whether this is rank 0. All ranks get the data of rank 0 back, as from a checkpoint of the script's own."""
    has_ranks: bool
    """Whether the script has further processes."""
    saved_epochs: int
    """The completed epochs of the checkpoint that the script has loaded; 0 if not known."""
    is_later_stage: bool
    """Whether the script has trained this model under an earlier node."""
    point: Callable[[], Point]
    is_leaving: Callable[[], bool]
    agree: Callable[[bool], bool]
    """Returns on each rank what rank 0 has passed."""
    report_loop_end: Callable[[], None]
    """Has the loop's driver call `loop_ended` if the script has left its loop."""
    warn: Callable[[str], None]
    inform: Callable[[str], None]


class ScriptMemory:
    """The memory of one loop. The loop reads the public flags before each call, so that a usual step makes none."""

    def __init__(self, host: MemoryHost) -> None:
        self.is_watching = True
        """Whether `before_step` is to be called even for a step that trains."""
        self.is_due = False
        """Whether `remember` is to be called."""
        self.request = host.header.save_state
        """The daemon's last request for a checkpoint that `remember` has seen."""
        self.has_score_of_other = False
        """Whether the script has taken the best score of another node, whose best model's file it shares."""
        self.has_true_score = False
        """Whether the script has validated, since its last step, what it would have kept up to there."""
        self.saves = 0
        """How often the script has changed a file, other than by appending."""
        self._host = host
        self._thread = os.getpid(), threading.get_ident()
        self._began_s = time.monotonic()
        self._variables: LoopVariables | None = None
        self._of_trainer: Callable[[], list[Value]] | None = None
        self._patience: dict[Variable, Any] = {}
        self._last = Snapshot()
        """The snapshot that was last taken or restored."""
        self._snapshots = 0
        self._spent_s = 0.0
        self._is_urgent = False
        """Whether `URGENT_BUDGET` holds for the next snapshot."""
        self._last_step = _LastStep.NONE
        self._last_epoch = -1
        """The epoch of the last call of `before_step`."""
        self._first_epoch: int | None = None
        """The epoch of the script's first step in this start."""
        self._is_outside = False
        """Whether the script has left its loop since its last step."""
        self._has_finished = False
        self._has_left_epochs = False
        self._unsure: Snapshot | None = None
        """The restored snapshot, if a file of a score is newer than that score."""
        self._replayed_best = best_files.ReplayedBest()
        self._warned: set[str] = set()
        self._undo = contextlib.ExitStack()
        self._files = self._watch_files(host.folder) if host.folder else None
        stored = self._read(self._files) if self._files else None
        if self._files is not None:
            self._files.learn(others=host.other_folders, earlier=stored.stamps if stored else ())
            if host.leads:
                self._files.show_own_models()
        self._stored = stored or Snapshot()
        """The snapshot from before the restart, which the script has yet to reach while it is `Phase.REPEATING`."""
        self._phase = Phase.SKIPPING if stored is None else Phase.REPEATING
        self.has_past = stored is not None or bool(self._files and self._files.earlier)
        """Whether an earlier start has left data or files."""
        self._better: BetterModels | None = None
        if self._files is not None:
            self._better = BetterModels(self._files.folder, self._stored.values, self._files.problems)
        self._older_setup: Snapshot | None = None
        """The part of the snapshot that the script's own checkpoint has not replaced; see `_keep_loaded_values`."""
        self._first_best: list[Value] = []
        """The scores of an edited script, with what they decide, as they were before its replay."""
        self._has_rewritten_best = False
        """Whether the replay has saved over a best model from before the restart, which the node then puts back."""
        self._hidden_scores = best_files.HiddenScores(self._stored)
        self._folders: EarlierFolders | None = None
        self._has_compared_texts = False
        if self._files is not None and host.leads:
            self._folders = EarlierFolders(self._files, host.warn, host.inform)
            self._files.fetch_missing = self._folders.fetch

    def _watch_files(self, folder: Path) -> KeptFiles:
        self._undo.enter_context(patch(os, torch.serialization, safetensors.torch))
        if WATCHED.files is None:
            self._undo.callback(setattr, WATCHED, "files", None)
        files = files_at_join(folder, leads=self._host.leads)
        files.before_access, files.on_change = self._before_file_access, self._on_change
        files.before_undo, files.before_early_undo = self._keep_better_models, self._hold_models
        atexit.register(self._at_exit)
        return files

    def _read(self, files: KeptFiles) -> Snapshot | None:
        snapshot, failure = None, ""
        for name in (SNAPSHOT_FILE, BEST_SNAPSHOT_FILE):
            try:
                snapshot = read_snapshot(files.folder, name)
                if snapshot is not None:
                    files.snapshot_ns = (files.folder / name).stat().st_mtime_ns
                    break
            except (OSError, ValueError) as error:
                failure = failure or f"cannot read {files.folder / name}: {error}"
        if failure and snapshot:
            self._warn(f"{failure}. The script gets its best score, and its history up to its best model, from a copy")
        elif failure:
            self._warn(
                f"{failure}. The script's best score and history begin again. The node keeps a copy of each earlier "
                "model that the script replaces"
            )
        return None if snapshot and snapshot.writer == _process() and self._host.is_later_stage else snapshot

    # Taking snapshots

    def _on_change(self, change: Change) -> None:
        self.is_due = True
        if change is not Change.APPEND:
            self._is_urgent = True
            self.saves += 1

    def remember(self, *, epoch: int | None = None, always: bool = False) -> None:
        """Store a snapshot, unless these take too much time. epoch: that of a pass which is about to begin."""
        host, files, began_s = self._host, self._files, time.monotonic()
        if self._thread != (os.getpid(), threading.get_ident()):
            return
        always |= host.header.save_state > self.request
        self.request, self.is_due = host.header.save_state, False
        if files is None or not host.leads or (self._has_finished and not self._of_trainer):
            return
        if self.is_catching_up and not self._keeps_what_it_finds(files):
            return
        free_s, share = URGENT_BUDGET if self._is_urgent else BUDGET
        if not always and self._spent_s > free_s + share * (began_s - self._began_s):
            self.is_due = self._is_urgent
        elif self._of_trainer is None and self._variables is not None and not self._sees_variables():
            self.is_watching = True  # the next step shows the script's new loop
        else:
            with self._reading_script():
                self._store(files, epoch)
            self._spent_s += time.monotonic() - began_s

    def _keeps_what_it_finds(self, files: KeptFiles) -> bool:
        """Return whether a script that catches up gets no earlier data or files back, and has a known place."""
        if self.has_past or not files.record.is_complete or not files.shared.isdisjoint(files.record.in_training):
            return False
        point = self._host.point()
        return point.step > 0 or point.epoch >= 0

    def _store(self, files: KeptFiles, epoch: int | None) -> None:
        variables, last, point = self._variables, self._last, self._host.point()
        files.flush()  # a script that is stopped does not close its log
        changed, self._is_urgent = files.take_changed(), False
        self._snapshots += 1
        if self._folders is not None:
            self._folders.note_saved(changed[-best_files.MAX_STAMPS :], copies=not point.by_framework)
        if variables is not None:  # the script may have created further objects, or got a counter
            self.is_watching |= self._snapshots in (2, 8, 64) or variables.data.counters != point.counters
        values = self._of_trainer() if self._of_trainer else variables.capture() if variables else []
        if values or last.values or changed or (files.logs and epoch is not None):
            by_epochs = variables is not None and variables.data.by_epochs and point.epoch >= 0
            new = self._last = Snapshot(
                epoch=max(point.epoch, epoch or 0) if by_epochs else -1,
                in_pass=point.in_pass if by_epochs and (epoch or 0) <= point.epoch else 0,
                step=point.step,
                progress=point.progress,
                edits=self._host.edits,
                writer=_process(),
                values=[one for one in values if one.place[-1] not in point.counters],
                files=len(files.record.in_training),
            )
            if self._better is not None:
                self._better.drop_superseded(last.values, new.values)
            best_files.note_files(new, last, changed)
            best_files.note_logs(new, last, files.logs.copy())
            if (new.epoch, new.values, new.stamps) == (last.epoch, last.values, last.stamps):
                new.in_pass = last.in_pass  # the script then has its data for all steps in between
            self._hidden_scores.note(new, changed)
            files.has_scores = bool(new.best_files)
            files.routine |= other_scripts.routine_series(new)
            files.routine -= set(map(series_of, best_files.paths_of(new)))
            new.texts = variables.texts_in(list(new.stamps)) if variables else {}
            try:
                write_snapshot(files.folder, new, has_new_best=not set(changed).isdisjoint(best_files.paths_of(new)))
            except OSError as error:
                files.problems.append(
                    f"cannot write {files.folder / SNAPSHOT_FILE}: {error.strerror}. After a restart, the script's "
                    "best score and history may be older ones"
                )
        self._report_problems()

    def take_written(self) -> list[str]:
        """Return the files that the script has written or renamed since the last call."""
        return [] if self._files is None else self._files.take_written()

    def best_paths(self) -> list[str]:
        """Return the files that the script has written with its best score, as of the last snapshot."""
        return best_files.paths_of(self._stored if self.is_repeating else self._last)

    # Catching up

    @property
    def is_repeating(self) -> bool:
        """Whether the script goes through what an earlier start has validated and saved."""
        return self._phase is Phase.REPEATING

    def passed_earlier_saves(self) -> None:
        """Note that the script has validated again each model that it had saved before its restart, and is past them.

        Its scores then belong to its files, also to those that no snapshot has seen, so a better model replaces these.
        """
        if (files := self._files) is not None and self._phase is Phase.SKIPPING and files.protected - files.shared:
            files.end_replay(keep=files.created, protect=files.others.of_later)
            files.set_stage(repeats=False, skips=True)

    def before_dry_step(self, *, skips: bool, has_validated: bool) -> None:
        """Like `before_step`, but return at once if nothing has happened since the last step, as is usual."""
        last_step = _LastStep.SKIPPED if skips else _LastStep.MADE
        has_written = self._files is not None and self._files.has_recent
        if not (has_validated or has_written or self._is_outside) and self._last_step is last_step:
            point = self._host.point()
            has_arrived = self._phase is Phase.REPEATING and self._has_reached(self._stored, point, trains=False)
            if point.epoch == self._last_epoch and not has_arrived:
                return
        self.before_step(trains=False, skips=skips)

    def before_step(self, *, trains: bool, skips: bool) -> None:
        """Restore the files and the data if this step is at the snapshot's point, and else keep protecting them.

        trains: whether the step changes the model. skips: whether the run has trained this part, or has ended.
        """
        files, point = self._files, self._host.point()
        if self._thread[0] != os.getpid() or (self._has_finished and self._phase is Phase.TRAINING):
            return
        self._thread = os.getpid(), threading.get_ident()
        if self._variables is not None and self._patience and self._sees_variables():
            self._variables.give_patience_back(self._patience, counts=not self.has_true_score)
        self.has_true_score = False
        if not point.by_framework and (files is not None or skips):
            was_training = self._phase is Phase.TRAINING and self._last_step is not _LastStep.SKIPPED
            self._read_loop(point, again=trains and was_training)
        if self._first_epoch is None:
            self._first_epoch = point.epoch
            self._keep_loaded_values(point)
            self._note_first_best()
        if self._older_setup is not None and point.epoch >= self._older_setup.epoch:
            self._restore_older_setup(self._older_setup, point)
        if (shared := WATCHED.shared) is not None:
            shared.has_past |= self.has_past or point.has_resumed
            shared.has_skipped |= skips
        if files is not None and self.is_catching_up:
            self._restore_if_due(files, point, trains=trains, skips=skips)
        if files is None:  # nothing is stored, so there is nothing to catch up with
            self._phase = Phase.TRAINING
        self._patience = self._variables.patience() if self._variables and skips else {}
        self._is_outside, self._last_epoch = False, point.epoch
        self._last_step = _LastStep.SKIPPED if skips else _LastStep.MADE
        if trains and self._phase is Phase.TRAINING:
            self.remember()
        self.is_watching = self.is_catching_up or skips

    def _keep_loaded_values(self, point: Point) -> None:
        """Let the script's own checkpoint take the place of an older snapshot, if the script begins before its epoch.

        With `first = count // len(loader)` and a count of only one node's steps, as under `join` or in a checkpoint of
        version 0.8.0, the script replays epochs that the loaded history has already.

        A variable of its setup, such as a weight that decays after each epoch, may be loaded, or else computed from
        `first`. So it gets the snapshot's value in the snapshot's epoch, and the replay takes it on from there.
        """
        saved_epochs = self._host.saved_epochs
        begins_too_early = point.has_resumed and 0 <= point.epoch < saved_epochs
        is_newer = self._phase is Phase.REPEATING and 0 <= self._stored.epoch < saved_epochs
        # In an epoch that the script has left, the node has replaced the loaded values.
        if self._variables is None or self._has_left_epochs or not (begins_too_early and is_newer):
            return
        with self._reading_script():
            stored, setup = self._stored, self._variables.setup_places()
            values = {value.name: value for value in stored.values}
            values |= {value.name: value for value in self._variables.capture() if not value.is_blank}
            others = [value for value in values.values() if tuple(value.place) not in setup]
            self._stored = replace(stored, epoch=saved_epochs, in_pass=0, values=others)
            self._older_setup = replace(stored, values=[one for one in stored.values if tuple(one.place) in setup])

    def _restore_older_setup(self, snapshot: Snapshot, point: Point) -> None:
        self._older_setup = None
        if self._variables is not None and point.epoch == snapshot.epoch:
            with self._reading_script():
                self._variables.restore([value for value in snapshot.values if not value.lost])

    def _note_first_best(self) -> None:
        if self._variables is not None and self._phase is Phase.REPEATING and self._is_edited:
            with self._reading_script():
                self._first_best = [value for value in self._variables.capture() if value.is_of_best]

    def _forget_replayed_best(self, variables: LoopVariables) -> None:
        """Reset an edited script's best score if the earlier files have taken the place of the replay's model."""
        first, self._first_best = self._first_best, []
        if first and self._has_rewritten_best and not any(value.lost for value in first):
            with self._reading_script():
                variables.restore(first)

    def _read_loop(self, point: Point, *, again: bool) -> None:
        known = self._variables
        if again or known is None or known.data.counters != point.counters or not self._sees_variables():
            with self._reading_script():
                data = LoopData(point.counters, by_epochs=point.epoch >= 0 and not point.counters)
                scores = self._hidden_scores.places
                self._variables = LoopVariables(data, self._host.model, self._began_s, scores, known)

    @contextlib.contextmanager
    def _reading_script(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # the script's own objects: what they raise must not end the training
            if self._files is not None:
                self._files.problems.append(
                    f"cannot read the variables of the script's loop ({type(error).__name__}: {error}). After a "
                    "restart, its best score and history may begin again, so copy its best model first"
                )
                self._report_problems()

    def _restore_if_due(self, files: KeptFiles, point: Point, *, trains: bool, skips: bool) -> None:
        self._fill_new_folders()
        self._note_run(files)
        recent = self._note_replayed_files(files)
        if skips and point.epoch != self._last.epoch:
            files.lacks_entry = None  # other nodes have trained on, so the model was not that of the snapshot's epoch
        if self._phase is Phase.REPEATING:
            if self._is_edited and trains and not point.progress:
                files.accept()  # nothing is left of the earlier experiment's training
                self._last.values = self._stored.values
                self._phase = Phase.SKIPPING
            elif self._has_reached(self._stored, point, trains=trains):
                self._restore(files, point)
        if trains and self._phase is Phase.SKIPPING:
            self._end_catching_up(files)
        elif trains or self._is_outside:
            files.put_back()
        else:
            files.put_models_back(recent)
        files.allows_removal = self._phase is not Phase.REPEATING and 0 <= self._last.epoch < point.epoch
        files.set_stage(repeats=self._repeats_own_epochs(files), skips=skips or self._has_entries_already(point))
        self._report_problems()

    def _note_run(self, files: KeptFiles) -> None:
        """Note whether the run was trained before the script's first step. Call it before a catching up ends."""
        files.is_behind |= self._phase is not Phase.TRAINING and self._host.point().progress > 0

    def _fill_new_folders(self) -> None:
        """Copy the earlier files to a folder that is named after this start, before the script's loop uses it."""
        if self._folders is None or self._has_compared_texts:
            return
        self._has_compared_texts = True
        if self._is_edited and not self._host.point().progress:  # nothing is left of the earlier experiment's training
            return
        # The script measures its best score again, so the files of that score must be those of the replay.
        with self._reading_script():
            self._folders.begin(changed_texts(self._stored.texts), except_for=best_files.paths_of(self._stored))

    @property
    def _copies(self) -> set[str]:
        """The files that the node has copied from an earlier folder. Their originals stand for them in a snapshot."""
        return set() if self._folders is None else self._folders.copies

    def _repeats_own_epochs(self, files: KeptFiles) -> bool:
        """Return whether the script repeats its epochs. Without a record, any skipped epoch may be its own."""
        if self._phase is Phase.REPEATING:
            # Nothing shows when the script passes a snapshot without a position, so a new file may be its final result.
            return self._stored.epoch >= 0 or self._stored.step > 0
        return files.record.began_late and not self._last.writer

    def _note_replayed_files(self, files: KeptFiles) -> set[str]:
        """Find the files of the replay's own best score, and return all that it has changed since the last call."""
        recent = files.take_recent()
        self._keep_better_models(recent)
        if self._first_best and not (recent - files.created).isdisjoint(best_files.paths_of(self._stored)):
            self._has_rewritten_best = True
        if self._variables is not None and self._repeats_own_epochs(files):
            with self._reading_script():
                self._replayed_best.note(recent & files.created, self._variables.capture)
        return recent

    def _keep_better_models(self, recent: Collection[str]) -> None:
        """Keep the models among the replay's latest files if they have a better score than the stored one."""
        files = self._files
        is_replay = self.is_catching_up and files is not None and (files.protects or bool(files.shared))
        can_read = self._thread == (os.getpid(), threading.get_ident()) and self._sees_variables()
        if is_replay and can_read and self._host.leads and self._better is not None and self._variables is not None:
            with self._reading_script():
                self._better.note(recent, self._variables.capture)

    def _hold_models(self, paths: Collection[str]) -> None:
        """Hold models that are undone at once, as the script may set their score only after it has saved them."""
        if self._host.leads and self._better is not None and self._variables is not None:
            self._better.hold(paths)

    def _has_reached(self, snapshot: Snapshot, point: Point, *, trains: bool) -> bool:
        # A script that has replayed an epoch after resuming no longer has the data of its own checkpoint.
        has_own_data = point.has_resumed and not self._has_replayed(point)
        # A sum over the epoch's batches would get the batches up to the snapshot twice.
        has_own_data &= not (point.epoch == snapshot.epoch and point.in_pass < snapshot.in_pass)
        has_nothing_to_wait_for = not (snapshot.values or self._has_entries_already(point))
        if trains and (has_own_data or has_nothing_to_wait_for or self._is_edited):
            return True
        if snapshot.step and point.step:
            return point.step >= snapshot.step
        if snapshot.step or point.epoch < 0 or snapshot.epoch < 0:
            return trains and (not snapshot.step or point.progress >= snapshot.progress)
        return (point.epoch, point.in_pass) >= (snapshot.epoch, snapshot.in_pass)

    def _has_entries_already(self, point: Point) -> bool:
        """Return whether the run still has all that the script repeats. Some of these steps may be real ones."""
        is_placed = self._stored.epoch >= 0 or self._stored.step > 0
        is_repeating = self._phase is Phase.REPEATING and is_placed and not self._is_edited
        return is_repeating and point.progress >= self._stored.progress

    def _has_replayed(self, point: Point) -> bool:
        """Return whether the script has begun at an earlier epoch, and so has changed its data since."""
        return self._first_epoch is not None and self._first_epoch < point.epoch

    @property
    def is_catching_up(self) -> bool:
        """Whether the script has yet to get past what it had done before its restart."""
        return self._phase is not Phase.TRAINING

    @property
    def _is_edited(self) -> bool:
        """Whether the experiment was edited since the stored snapshot."""
        return self._stored.edits != self._host.edits

    def why_replay(self) -> str:
        """Return why the script must measure its best score again, by replaying its epochs; empty if it need not."""
        if (files := self._files) is None or self._phase is not Phase.REPEATING:
            return ""
        snapshot = self._stored
        if why := self._why_no_best(files, snapshot):
            return f"its best score cannot be restored ({why})"
        # A folder that is named after the start may come from a library, so that only the next save would show it.
        folders = {folder for path in best_files.paths_of(snapshot) for folder in Path(path).parents}
        parents = {str(folder.parent) for folder in folders.difference(files.folder.resolve().parents)}
        new = [path for path in files.new_folders if os.path.dirname(path) in parents and os.path.isdir(path)]
        return f"it may save its best model in the new folder {min(new)}" if new else ""

    def leave(self, to: Destination) -> None:
        """Note that the script leaves a trained epoch or some rounds. Its code in between still runs, and may write."""
        is_first = not self._has_left_epochs
        self._has_left_epochs = True
        self._patience = {}
        if self._files is None or not self.is_catching_up:
            return
        if is_first:  # that code may read a file that the script has begun again before its loop
            self._fill_new_folders()
            self._files.put_back()
        stored = self._stored
        passes_epoch = stored.epoch >= 0 and (stored.epoch, stored.in_pass) <= (to.epoch, to.in_pass)
        # Restored any later, such a snapshot would replace the newer data from the record.
        if self._phase is Phase.REPEATING and (stored.step <= to.step if stored.step else passes_epoch):
            self._read_loop(point := self._host.point(), again=False)
            if to.is_end_of_epoch:
                self._restore(self._files, point)
                self._files.lacks_entry = None
            else:  # the script is yet to write the entries of that epoch, whose pass may still be unproven
                self._restore(self._files, point._replace(epoch=to.epoch if point.epoch >= 0 else -1))
        self._files.set_stage(repeats=self._repeats_own_epochs(self._files), skips=True)

    def before_training_pass(self, epoch: int) -> None:
        """Put files and data back before the first batch that trains, as the script uses them before its step."""
        is_first_pass = self._last_step is _LastStep.NONE and not self._has_left_epochs
        if (files := self._files) is None or is_first_pass:
            return
        files.put_back()
        can_restore = self._variables is not None and self._sees_variables()
        is_at_start = not (self._stored.step or self._stored.in_pass) and self._stored.epoch == epoch
        if can_restore and self._phase is Phase.REPEATING and is_at_start:
            self._restore(files, self._host.point()._replace(epoch=epoch))
        elif self._has_entries_already(self._host.point()):
            files.set_stage(repeats=True, skips=True)

    def forbids_exit(self, file: str, line: int, *, is_level: bool = False) -> bool:
        """Return whether the script must not leave its loop by the test in this line, as it has seen no new model.

        is_level: whether the script has the model that belongs to its position, although it has only skipped steps.
        """
        if self._variables is None or self._host.is_leaving():
            return False
        data = self._variables.data
        if self._phase is Phase.REPEATING and not self._is_edited and not _lost_best(self._stored):
            return (file, line) in data.early_exits
        if self._has_finished or is_level:
            return False
        # The other scripts have gone on from here, however a test has come to its result.
        is_overtaken = self.has_true_score and (file, line) in data.outer_exits
        return is_overtaken or (self._last_step is _LastStep.SKIPPED and (file, line) in data.counted_exits)

    def _restore(self, files: KeptFiles, point: Point) -> None:
        """End `Phase.REPEATING`: give the script its files and its data back."""
        self._note_replayed_files(files)
        self._phase = Phase.SKIPPING
        snapshot = self._last = self._stored
        self._patience = {}
        files.put_back()
        if (variables := self._variables) is None:
            files.end_replay(protect=files.protected)
            return

        # The script may have written files between its last snapshot and its stop.
        written = [path for path in files.record.in_training if path in files.protected and path not in self._copies]
        newer = best_files.changed_since(snapshot, written, files.journal.at_start)
        best_files.renew_stamps(snapshot, except_for={*newer, *files.created})
        why_no_best = self._why_no_best(files, snapshot)

        # What the script has restored from a checkpoint of its own may be newer than the snapshot.
        own = {value.name: value for value in variables.capture() if point.has_resumed and not value.is_blank}
        # But if it has begun too early, as by `count // len(loader)`, its replay has changed these values since.
        own_is_newer = any(map(is_model, newer)) and not self._has_replayed(point)
        prefers_own = point.has_resumed and (bool(why_no_best) or own_is_newer)
        has_own_best = prefers_own and any(value.role == Role.SCORE.value for value in own.values())
        restores_best = self._host.agree(not why_no_best and not has_own_best)

        chosen = _values_to_restore(snapshot, point, own, restores_best=restores_best, prefers_own=prefers_own)
        failed = variables.restore(chosen, is_edited=self._is_edited)
        self._report_values(snapshot, chosen, failed)
        failed_scores = [value.name for value in failed if value.role == Role.SCORE.value]
        if failed_scores and not why_no_best:
            why_no_best = f"`{failed_scores[0]}` cannot be set"

        if restores_best and not why_no_best:
            self._go_on_with_stored_best(files, newer)
        else:
            if why_no_best and not has_own_best:
                self.warn_of_best(snapshot, why_no_best)
            has_same_scores = best_files.scores_of(own.values()) == best_files.scores_of(snapshot.values)
            self._go_on_with_present_best(files, newer, matches_files=has_same_scores and not why_no_best)
            self._last = replace(snapshot, values=variables.capture())
        # A best model that has a copy beside it needs no further protection.
        has_copies = bool(why_no_best) and not has_own_best
        self._keep_rest_of_epoch(files, point, newer, except_for=newer if has_copies else files.protected)

    def _go_on_with_stored_best(self, files: KeptFiles, newer: list[str]) -> None:
        """End the replay of a script that has its scores back. newer: the files that it wrote after the snapshot."""
        snapshot = self._stored
        files.removed.update(newer)
        # The file may be named after the start, in a way that the source does not show.
        earlier, replayed = best_files.paths_of(snapshot), list(filter(is_model, self._replayed_best.paths))
        if len(earlier) == len(replayed) == 1 and earlier[0] not in newer:
            files.renamed_best[replayed[0]] = earlier[0]
        files.end_replay(protect=newer)
        files.changed = dict.fromkeys(newer)
        if any(path in newer and os.path.exists(path) for path in best_files.paths_of(snapshot)):
            self._unsure = snapshot

    def _keep_rest_of_epoch(
        self, files: KeptFiles, point: Point, newer: list[str], *, except_for: Collection[str]
    ) -> None:
        """Let the script write the entries that its last epoch lacks. newer: the files that may have them already.

        A stop after an epoch's last step leaves the rest of that epoch to this start, which has the right model.
        """
        if not 0 <= self._stored.epoch == point.epoch or self._is_outside:
            return
        unchanged = self._stored.stamps.keys() - except_for
        logged = {path for path in newer if os.path.exists(path) and not is_model(path)}
        # A new log, such as a dated one, continues a file that this start does not write.
        files.lacks_entry = lambda path: (
            path in unchanged if path in files.earlier else logged <= files.journal.paths.keys()
        )

    def _go_on_with_present_best(self, files: KeptFiles, newer: list[str], *, matches_files: bool) -> None:
        """End the replay of a script that keeps the scores of its replay, or of its own checkpoint.

        matches_files: whether these are the scores of its saved best models.
        """
        best = best_files.paths_of(self._stored)
        # The replay's score stays, and needs its files, but not a checkpoint that the user had deleted.
        replayed = self._replayed_best.paths
        needed = [] if best_files.have_moved(best, replayed) else best
        keep = replayed - files.earlier.difference(needed)
        # A script that has the score of its best model itself must be able to save a better one with its score.
        earlier = newer if matches_files else [*newer, *best]
        files.end_replay(keep=keep, protect=set(earlier) - keep)
        # The next snapshot must stamp these logs, or each later restart would take them for those of its last epoch.
        files.changed |= dict.fromkeys(path for path in newer if not is_model(path))

    def _why_no_best(self, files: KeptFiles, snapshot: Snapshot) -> str:
        """Return why the scores of a snapshot must not be restored; empty if they may be."""
        if self._is_edited:
            return EDITED
        if lost := _lost_best(snapshot):
            return f"its copy in memory, `{lost.name}`, {lost.lost}"
        set_aside = {path for path, kind in files.journal.paths.items() if kind is PathKind.FILE}
        if missing := best_files.missing_file(snapshot, files.created, set_aside):
            return f"{missing} is missing or incomplete"
        saved_in = {os.path.dirname(path) for path in list(files.changed) if is_model(path)}
        has_moved = bool(saved_in) and saved_in.isdisjoint(map(os.path.dirname, files.protected - self._copies))
        best = best_files.paths_of(snapshot)
        if best and (has_moved or changed_texts(texts_of(best, snapshot.texts))):
            return "the script saves its models in another place at each start"
        return ""

    def _end_catching_up(self, files: KeptFiles) -> None:
        """Put the files back, and stop protecting them: the script has caught up."""
        may_be_results = self._variables is None or self._has_finished
        was_catching_up = self.is_catching_up
        self._note_run(files)
        files.release(keep=files.created if may_be_results else self._replayed_best.paths)
        if was_catching_up and not self._has_finished:
            WATCHED.training_began()
        self._phase = Phase.TRAINING
        if self._folders is not None and not self._of_trainer:
            self._folders.fill()
        unsure, self._unsure = self._unsure, None
        atexit.unregister(self._at_exit)
        variables = None if self._has_finished else self._variables
        if variables is not None:
            self._forget_replayed_best(variables)
        if was_catching_up and self._take_scores_of_files(files, variables):
            unsure = None
        # If the script has skipped the epoch of that file, it has measured the missing score again.
        if unsure and variables and best_files.scores_of(variables.capture()) == best_files.scores_of(unsure.values):
            self.warn_of_best(unsure, "the file of that model has changed since the score was stored")
        self._report_problems()

    def _take_scores_of_files(self, files: KeptFiles, variables: LoopVariables | None) -> bool:
        """Give the script the scores with which another node has saved its best model; return whether it has them.

        Any best model whose score the script still lacks gets a copy before the script replaces it.
        """
        present: list[Value] = []
        with self._reading_script():
            present = variables.capture() if variables else []
        if not files.snapshot_ns and best_files.scores_of(present):
            files.of_unknown_scores |= set(filter(is_model, files.earlier))
        snapshots = other_scripts.snapshots_with_best(self._host.other_folders)
        for snapshot in snapshots:
            files.of_unknown_scores.update(best_files.paths_of(snapshot))
            files.routine |= other_scripts.routine_series(snapshot)
        written = files.earlier | files.journal.at_start.keys()
        source = next((snapshot for snapshot in snapshots if other_scripts.describes_files(snapshot, written)), None)
        # Ranks would read that snapshot at different moments, and an edit may have changed what a score means.
        is_edited = bool(self._stored.writer) and self._is_edited
        may_take = not (self._host.has_ranks or is_edited)
        if source is None or variables is None or not may_take:
            return False
        paths = best_files.paths_of(source)
        values = [value for value in source.values if value.is_of_best]
        if best_files.scores_of(present).keys() != best_files.scores_of(values).keys():
            return False
        with self._reading_script():
            if variables.restore(values):  # returns the values that it could not set
                return False
            for path in paths:
                files.adopt(path)
                files.changed.pop(path, None)  # the replay's save is undone, so the file still goes with the score
            stamps = self._last.stamps | {path: source.stamps[path] for path in paths}
            self._last = replace(self._last, values=variables.capture(), best_files=source.best_files, stamps=stamps)
            self.has_score_of_other = True
            self._host.inform(f"the script has the best score with which another node has saved {paths[0]}")
            return True
        return False

    def follow_trainer(self, capture: Callable[[], list[Value]]) -> Snapshot | None:
        """Keep the values of a Trainer's callbacks, and return those to restore: after an edit, no best score."""
        self._of_trainer = capture
        if self._phase is not Phase.REPEATING or self._files is None:
            return None
        self._phase = Phase.SKIPPING
        self._files.put_back()
        snapshot = self._last = self._stored
        if not self._is_edited:
            return snapshot
        if self._host.point().progress:
            self.warn_of_best(snapshot, EDITED)
            return replace(snapshot, values=[value for value in snapshot.values if not value.is_of_best])
        return None

    # Ending

    @property
    def outer_loop(self) -> OuterLoop | None:
        """The loop whose variables are kept; None if its source cannot be read, or before the first step."""
        return None if self._variables is None else self._variables.data.outer

    @property
    def patience_exits(self) -> dict[tuple[str, int], PatienceExit]:
        """The tests of the loop's early stopping, by file and line."""
        return {} if self._variables is None else self._variables.data.patience_exits

    def _sees_variables(self) -> bool:
        """Return whether the frames that hold the loop's variables are on this thread's stack."""
        return self.outer_loop is None or self.outer_loop.is_running

    def _before_file_access(self) -> None:
        """Ask the driver whether the loop has ended, as the script may be about to load its best model."""
        if self._thread == (os.getpid(), threading.get_ident()) and not self._is_outside:
            self._host.report_loop_end()

    def loop_ended(self, *, is_last: bool) -> None:
        """Put the files back for the code after `outer_loop`. Only the loop's driver calls this.

        is_last: whether it is known that no training follows.
        """
        if (files := self._files) is None or self._phase is Phase.TRAINING:
            return
        self._is_outside = True
        files.put_back()
        files.set_stage(repeats=False, skips=False)
        if self._has_finished and self._phase is Phase.REPEATING and (is_last or self._stored.epoch < 0):
            self._restore(files, self._host.point())
        if self._has_finished and self._phase is Phase.SKIPPING:
            self._end_catching_up(files)

    def close(self, *, finished: bool) -> None:
        """Note that the node has detached. A script that still repeats its loop may go on writing false files."""
        self._has_finished = finished
        if WATCHED.shared is not None:
            WATCHED.shared.training_ended()
        self.is_watching = self.is_catching_up
        if (files := self._files) is None:
            return
        # An earlier start that has gone on to another training has been through all of this one.
        has_snapshot = self._phase is Phase.REPEATING or bool(self._last.writer) or files.others.has_later
        if self.is_catching_up and not finished and self._host.is_leaving():
            files.end_replay(protect=files.protected)
        elif self.is_catching_up and finished and self._variables is not None and has_snapshot:
            self._is_outside = False
            self._before_file_access()
        else:
            self._unsure = None
            self._end_catching_up(files)
        if self._phase is Phase.TRAINING:
            self._leave_files(files)
            if not finished and self._host.leads and self._host.is_leaving():
                atexit.register(_note_saves_at_stop, files.folder, self._last)

    def training_ended(self) -> None:
        """End the catching up of a script whose node has detached, as the script has this training behind it."""
        if (files := self._files) is None:
            return
        self.loop_ended(is_last=True)
        if self.is_catching_up:  # the node has left without finishing
            self._end_catching_up(files)
        self._leave_files(files)

    def _leave_files(self, files: KeptFiles) -> None:
        files.before_access, files.on_change = lambda: None, lambda _: None  # these would keep the model alive
        files.before_undo = files.before_early_undo = lambda _: None
        for line in self._better.take_notes() if self._better else ():
            self._host.inform(line)
        self._undo.close()

    def _at_exit(self) -> None:
        if self._files is not None and self._thread[0] == os.getpid():
            self._files.is_behind |= self._last_step is _LastStep.NONE  # no step has shown whether the run is trained
            self._files.accept() if self._has_finished and self._is_outside else self._files.release()
            self._report_problems()

    # Messages

    def warn_of_best(self, snapshot: Snapshot, why: str) -> None:
        """Warn that the script has forgotten its best score, and keep that model's file beside the new one."""
        has_copy = _lost_best(snapshot) or any(one.is_model for one in snapshot.values)
        if not self._host.leads or self._files is None or not (best_files.paths_of(snapshot) or has_copy):
            return
        try:
            copies = best_files.keep_beside(snapshot, self._files.created)
            remedy = f"The earlier one is kept as {', '.join(copies)}" if copies else ""
        except OSError as error:
            remedy = f"Copy {', '.join(best_files.paths_of(snapshot))} at once, as the node cannot: {error.strerror}"
        self._warn(
            f"the script's best model may be one from before its restart: its best score is not restored, as {why}. "
            + (remedy or "To keep a best model through a restart, save it to a fixed path, and load it from there")
        )

    def _report_values(self, snapshot: Snapshot, chosen: list[Value], failed: list[Value]) -> None:
        restored = [value for value in chosen if all(value.place != other.place for other in failed)]
        if restored and self._host.leads:
            self._host.inform(
                f"the script has its files back, and {', '.join(dict.fromkeys(one.name for one in restored))}"
            )
        if failed:
            reasons = "; ".join(f"`{value.name}` {value.lost}" for value in failed)
            self._warn(
                f"some variables of the script are those of its replay, not those from before its restart: {reasons}. "
                "To keep them, let the script save a checkpoint of its own, and resume from it"
            )
        lost = [value for value in snapshot.values if value.lost and not value.is_of_best]
        if lost and not self._has_left_epochs:  # the record of the epochs has room for longer histories
            reasons = ", ".join(f"`{value.name}` {value.lost}" for value in lost)
            self._warn(
                f"the script's entries from before its restart are not restored: {reasons}. The node keeps up to "
                f"{MAX_DATA_BYTES >> 20} MiB of numbers, texts, lists and dicts; append other entries to a file"
            )

    def _report_problems(self) -> None:
        while self._files is not None and self._files.displaced.notes:
            self._host.inform(self._files.displaced.notes.pop(0))
        while self._files is not None and self._files.problems:
            problem = self._files.problems.pop(0)
            if problem not in self._warned and len(self._warned) < MAX_WARNINGS:
                self._warned.add(problem)
                self._host.warn(problem)
                if len(self._warned) == MAX_WARNINGS:
                    self._host.warn(
                        f"no further files are named. Each version that the node keeps has `{BESIDE}` in its name, or "
                        f"is in {self._files.folder.with_name(KEPT_FOLDER)}"
                    )

    def _warn(self, message: str) -> None:
        if self._host.leads:
            self._host.warn(message)


def _values_to_restore(
    snapshot: Snapshot, point: Point, own: Collection[str], *, restores_best: bool, prefers_own: bool
) -> list[Value]:
    """Choose the values of a snapshot that the script gets back.

    own: the names of the variables that it has set from a checkpoint of its own. prefers_own: whether these stay.
    """
    resumes_earlier = point.has_resumed and 0 <= point.epoch < snapshot.epoch

    def is_restored(value: Value) -> bool:
        if value.is_of_best:
            return restores_best
        is_history = value.role == Role.HISTORY.value
        if resumes_earlier:
            # The script trains on from an earlier epoch, for which it has its own data. Only the best model is later.
            return is_history and value.name not in own
        if prefers_own and value.name in own:
            return False
        return is_history or restores_best

    return [value for value in snapshot.values if not value.lost and is_restored(value)]


def _note_saves_at_stop(folder: Path, snapshot: Snapshot) -> None:
    """Note that a file which a stopped script has saved on its way out, as in a `finally`, goes with no score.

    The next start would otherwise take that file for a better model, whose score a kill has lost.
    """
    if snapshot.writer == _process() and best_files.forget_changed(snapshot):
        with contextlib.suppress(OSError):  # that start then warns, and keeps a copy of the best model
            write_snapshot(folder, snapshot, has_new_best=False)


def _lost_best(snapshot: Snapshot) -> Value | None:
    lost = (value for value in snapshot.values if value.lost and value.is_of_best)
    return min(lost, key=lambda value: value.lost.startswith(TOGETHER), default=None)  # the cause comes first


def _process() -> str:
    """Return a text that differs between processes, also in a container that gives each start the same id."""
    return f"{os.getpid()}-{id(WATCHED)}"
