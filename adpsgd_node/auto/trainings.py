"""Keep the record of a script's trainings, and keep a restarted script out of the run if that record says so."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from adpsgd_node.auto import children
from adpsgd_node.auto.loops.script_state import SCRIPT
from adpsgd_node.config import script_folder
from adpsgd_node.resume.files.file_watch import WATCHED
from adpsgd_node.resume.training_record import (
    MAX_LATER,
    TRAINING_FILE,
    TrainingRecord,
    digest_of,
    origin_of,
    read_record,
    write_record,
)
from adpsgd_node.source.outer_loops import Calls, Repetition, repetition_of_call
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import tell_daemon, warn
from adpsgd_node.wire.script_warning import Purpose


class Trainings:
    """The trainings of one script: the run's, and those that follow it. All ranks read the record; rank 0 writes it."""

    def __init__(self) -> None:
        self.stays_outside = False
        """Whether this start of the script does not join the run, and so trains as under plain Python."""
        self.has_later = False
        """Whether a further training has begun after the run's last step."""
        self._record = TrainingRecord()
        self._rounds: dict[Calls, Repetition] = {}
        """The loops around each training that has begun before the script joined."""
        self._round = ""
        self._writes = False

    def began(self, calls: Calls) -> None:
        """Note that a script that has not joined creates an optimizer or starts a Trainer. Sets `stays_outside`."""
        if (folder := script_folder(any_rank=True)) is not None:
            self._record = read_record(folder)
        begun = self._begun()
        repetition = self._rounds[calls] = repetition_of_call()
        origin = origin_of(calls)
        present_round = digest_of(repetition.values) if origin in self._record.origins else ""
        if why := self._record.why_not_of_run(origin, present_round, begun):
            self.stays_outside = True
            SCRIPT.is_outside_run = True
            children.stop_watching()
            WATCHED.script_stays_outside()
            tell_daemon(
                Purpose.STAYS_OUTSIDE,
                f"no training of this start gets the run's model, because {why}. The script trains on this machine "
                "alone, as under plain Python. To share its next training, start all nodes with --fresh, which "
                "deletes nothing",
            )

    def _begun(self) -> list[str]:
        """Return the origins of the trainings that have begun before the script joined."""
        return list(map(origin_of, itertools.islice(self._rounds, MAX_LATER)))

    def earlier_epoch_samples(self, edits: int) -> int | None:
        """Return the size of this node's epochs before its restart; 0 after an edit, and None without a record."""
        if not self._record.epoch_samples:
            return None
        return self._record.epoch_samples if self._record.edits == edits else 0

    def earlier_lead(self, edits: int) -> int:
        """Return the last value of `note_lead` before the script's restart; 0 without one, or after an edit."""
        return self._record.lead if self._record.edits == edits else 0

    def note_lead(self, batches: int) -> None:
        """Record how many batches the script fetches before the first backward pass of a pass."""
        self._change(lead=batches)

    def joined(self, loop: Loop, origins: Sequence[Calls], repetition: Repetition) -> None:
        """Record the training with which the script has joined."""
        self._writes = loop.rank.index == 0
        if repetition.values and origins[0] in self._rounds:
            self._round = digest_of(self._rounds[origins[0]].values)
        self.has_later = bool(self._record.later)
        self._change(
            origins=list(map(origin_of, origins)),
            earlier=self._begun(),
            epoch_samples=loop.epoch_samples,
            lead=self.earlier_lead(loop.restored.edits),
            edits=loop.restored.edits,
        )

    def resized(self, epoch_samples: int) -> None:
        """Record the size of the script's epochs, which may differ from that of its first pass."""
        self._change(epoch_samples=epoch_samples)

    def ended(self) -> None:
        """Record that the run's training is over. The script may be stopped before it begins its next one."""
        SCRIPT.is_outside_run = True
        self._change(has_ended=True, ended_round=self._round)

    def began_later(self, calls: Calls) -> None:
        """Record a further training."""
        self.has_later = True
        origin, later = origin_of(calls), self._record.later
        if origin not in later and len(later) < MAX_LATER:
            self._change(later=[*later, origin])

    def went_on(self) -> None:
        """Record that the run trains on, so that the further training was only a part of its validation."""
        self.has_later = False
        self._change(later=[])

    def _change(self, **fields: Any) -> None:
        before = self._record
        self._record = replace(before, **fields)
        if self._record == before or not self._writes or (folder := script_folder(any_rank=True)) is None:
            return
        try:
            write_record(folder, self._record)
        except OSError as error:
            warn(
                f"cannot write {folder / TRAINING_FILE}: {error.strerror}. If the script trains several models, a "
                "restart may give the run's model to another one, so restart such a script with --fresh"
            )
