"""Keep the record of one training up to date; `resume/training_record` has its format and its purpose."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from adpsgd_node.resume.training_folders import TRAINING_FILE
from adpsgd_node.resume.training_record import TrainingRecord, read_record, write_record
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import warn


class RecordKeeper:
    """All ranks read the record; rank 0 writes it."""

    def __init__(self, loop: Loop, settings: str) -> None:
        """Record that the script has joined. settings: those that its optimizers had before the node restored any."""
        self._folder = Path(loop.host.script_folder) if loop.host.script_folder else None
        self._writes = loop.rank.index == 0
        self._record = earlier = TrainingRecord() if self._folder is None else read_record(self._folder)
        is_edited, place = earlier.edits != loop.restored.edits, loop.training.place
        self.earlier_epoch_samples = None if not earlier.epoch_samples else 0 if is_edited else earlier.epoch_samples
        """The size of this node's epochs before its restart; 0 after an edit, and None without a record."""
        self.earlier_lead = 0 if is_edited else earlier.lead
        """The last value of `note_lead` before the script's restart; 0 without one, or after an edit."""
        self._change(
            origins=list(place.origins),
            round=place.round,
            settings=settings,
            epoch_samples=self.earlier_epoch_samples or 0,
            lead=self.earlier_lead,
            edits=loop.restored.edits,
        )

    def note_lead(self, batches: int) -> None:
        """Record how many batches the script fetches before the first backward pass of a pass."""
        self._change(lead=batches)

    def note_epoch(self, samples: int) -> None:
        """Record the size of the script's epochs, which may differ from that of its first pass."""
        self._change(epoch_samples=samples)

    def note_end(self) -> None:
        """Record that the training is over. The script may be stopped before it begins its next one."""
        self._change(has_ended=True)

    def _change(self, **fields: Any) -> None:
        before = self._record
        self._record = replace(before, **fields)
        if self._record == before or not self._writes or self._folder is None:
            return
        try:
            write_record(self._folder, self._record)
        except OSError as error:
            warn(
                f"cannot write {self._folder / TRAINING_FILE}: {error.strerror}. If the script leaves out finished "
                "trainings, a restart may give this one's model to another, so restart such a script with --fresh"
            )
