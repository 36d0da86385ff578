"""Record the epochs that other nodes have trained without this script, which therefore has not validated their models.

A node misses epochs if it joins late, is away for a while, or falls behind. It then skips them with a later model. So a
best model that the script keeps may not be the run's. The record is stored, as a restart does not make up for them.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.core.run.epoch_spans import EpochSpan, best_witness
from adpsgd_node.resume import best_files
from adpsgd_node.resume.snapshot import Snapshot, read_snapshot
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import read_text
from adpsgd_node.trainer.loop import Loop

MISSED_FILE = "missed-epochs.json"
FORMAT = 1
MAX_FILE_BYTES = 1 << 16
MAX_GAPS = 64
"""Most ranges of missed epochs that are kept apart. Further epochs extend the last range."""
SHOWN_GAPS = 3
UPDATE_S = 5.0
"""Least time between two updates of the file and the daemon, unless an epoch was missed. Epochs may be very short."""


class MissedEpochs:
    """Follows the training passes of one script, on rank 0."""

    def __init__(self, loop: Loop, announce: Callable[[int, int], None]) -> None:
        """announce: tells the other nodes the first of the script's latest epochs without a gap, and their end."""
        self.gaps: list[range] = []
        self._loop, self._announce = loop, announce
        self._folder = Path(loop.host.script_folder) if loop.host.script_folder else None
        self._end = 0
        """The epoch after the last one that the script has had, or missed."""
        self._updated_s, self._is_updated = -math.inf, True
        self._read()
        # A killed script has not stored its last epochs.
        self._end = max(self._end, loop.check.epoch_before_restart, loop.restored.saved_epochs or 0)

    def note(self, this: Pass) -> None:
        """Note a training pass, as the next pass begins. May be called again for the same pass."""
        if this.no_op or this.shape is None or this.epoch < self._end:
            return
        has_missed = self._note_gap(this.epoch)
        self._end, self._is_updated = this.epoch + 1, False
        if has_missed or time.monotonic() - self._updated_s >= UPDATE_S:
            self._update()

    def close(self) -> None:
        """Note that the script makes no more steps in this start."""
        loop = self._loop
        this = loop.passes.current
        if this is not None and this.no_op and this.shape is not None:
            # The script gets the final model of the run's last epoch, also if it has skipped that epoch.
            self._note_gap(loop.run().progress // this.shape.size - 1)
        elif this is not None:
            self.note(this)
        if not self._is_updated:
            self._update()

    @property
    def may_lack_best(self) -> bool:
        """Whether the run's best model may be of a missed epoch, and is not in a file that this script shares."""
        return bool(self.gaps) and not self._loop.memory.has_score_of_other

    def script_keeps_best(self, *, has_saved: bool) -> bool:
        """Return whether the script has a best score and a model for it, as the data for its restart shows.

        has_saved: whether the script has saved any model in this start.
        """
        snapshot = self._snapshot()
        if snapshot is None or not any(value.is_of_best for value in snapshot.values):
            return False
        return has_saved or any(snapshot.best_files.values()) or any(value.is_model for value in snapshot.values)

    def best_paths(self) -> Collection[str]:
        """Return the files that the script writes with its best score."""
        snapshot = self._snapshot()
        return () if snapshot is None else best_files.paths_of(snapshot)

    def _snapshot(self) -> Snapshot | None:
        try:
            return read_snapshot(self._folder) if self._folder else None
        except (OSError, ValueError):  # `ScriptMemory` warns of that file
            return None

    def warning(self, spans: Sequence[EpochSpan], own_name: str) -> str:
        """Return the warning for a script with a best model. spans: the epochs that nodes have announced."""
        if (witness := best_witness(spans, self.gaps, own_name)) is None:
            advice = "Compare it with that of a machine that trained at that time"
        elif witness.covered(self.gaps) == sum(map(len, self.gaps)):
            advice = f"{witness.node} has had what this node has missed: compare with the best model on that machine"
        else:
            had = _named([range(witness.first, witness.end)])
            advice = f"{witness.node} has had {had}: compare with the best model on that machine"
        return (
            f"the script's best model on this machine may not be the run's best: this node has missed "
            f"{_named(self.gaps)} (counted from 0), so the script has not validated the models of that time. {advice}"
        )

    def _note_gap(self, epoch: int) -> bool:
        """Note that the script has not had the epochs from `_end` up to this one; return whether it has missed any."""
        loop, first = self._loop, self._end
        if loop.restored.by_script or loop.passes.earlier_epochs:  # the script has had the epochs before its own start
            first = max(first, loop.passes.first_epoch)
        if first >= epoch or loop.has_trained_alone:
            return False
        # If the nodes cannot keep all models, they keep the best one only if a score shows which that is.
        has_had_kept = loop.agreement.common_at > first * loop.epoch_samples
        if has_had_kept and (not loop.agreement.may_have_dropped or self.script_keeps_best(has_saved=True)):
            self._end = epoch
            return False
        if self.gaps and (self.gaps[-1].stop == first or len(self.gaps) == MAX_GAPS):
            first = self.gaps.pop().start
        self.gaps.append(range(first, epoch))
        self._end, self._is_updated = epoch, False
        return True

    def _update(self) -> None:
        self._updated_s, self._is_updated = time.monotonic(), True
        if (first := self.gaps[-1].stop if self.gaps else 0) < self._end:
            self._announce(first, self._end)
        if self._folder is not None:
            fields = {"format": FORMAT, "end": self._end, "missed": [[gap.start, gap.stop] for gap in self.gaps]}
            # Without the file, only the warning after a restart may be wrong. Checkpoints report a full disk.
            with contextlib.suppress(OSError), write_atomically(self._folder / MISSED_FILE) as file:
                file.write(json.dumps(fields).encode())

    def _read(self) -> None:
        """Go on with the record of an earlier start, if there is a sound one."""
        if self._folder is None:
            return
        try:
            fields = json.loads(read_text(self._folder / MISSED_FILE, MAX_FILE_BYTES))
            gaps = [range(first, stop) for first, stop in fields["missed"][:MAX_GAPS]]
            is_sound = fields["format"] == FORMAT and all(0 <= gap.start < gap.stop <= fields["end"] for gap in gaps)
            if is_sound and type(fields["end"]) is int and 0 <= fields["end"] < 1 << 32:
                self.gaps, self._end = gaps, fields["end"]
        except (OSError, ValueError, TypeError, KeyError, RecursionError):
            return


def _named(gaps: Sequence[range]) -> str:
    """Return a text such as "epochs 0 to 13, 20"."""
    names = [f"{gap[0]} to {gap[-1]}" if len(gap) > 1 else str(gap[0]) for gap in gaps[:SHOWN_GAPS]]
    if further := sum(map(len, gaps[SHOWN_GAPS:])):
        names.append(f"and {further} more")
    return f"{'epochs' if sum(map(len, gaps)) > 1 else 'epoch'} {', '.join(names)}"
