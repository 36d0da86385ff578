"""Keep where a script's loop lies in the run, and record it with each checkpoint that the script saves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from adpsgd_node.core.loop.epoch_count import EpochCount
from adpsgd_node.core.loop.start import EpochEvidence
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.resume.fingerprint import Fingerprint
from adpsgd_node.resume.save_watch import SaveWatch
from adpsgd_node.source.syntax import Loop
from adpsgd_node.trainer.progress import Progress


class ScriptPlace:
    """The place of one loop. It outlives the loop's drivers, which fill it in."""

    def __init__(self, steps: Steps, header: Header, view: Header, progress: Callable[[], Progress]) -> None:
        self.around_pass: Sequence[Loop] | None = None
        """`loops_around_pass` for a first pass that began before the script joined; else None."""
        self.first_round: EpochCount | None = None
        """The first round of the script's loop over epochs; None if no such loop was found."""
        self.evidence = EpochEvidence()
        """What has decided the loop's first epoch."""
        self._steps, self._header, self._view, self._progress = steps, header, view, progress
        self._watch: SaveWatch | None = None
        self._first_step = view.step
        self._other_steps = self._other_samples = self.earlier_steps = 0
        """`earlier_steps` are those of the run before the script's first. All ranks must have the same number."""
        self.run_began()

    def watch_saves(self, folder: str, fingerprint: Fingerprint | None, saved_epochs: int | None) -> None:
        """Begin to record the script's saves, on rank 0 of a node that keeps files; see `SaveWatch`.

        saved_epochs: the epochs of the save from which the script has resumed; None if there is none.
        """
        if folder and fingerprint is not None:
            self._watch = SaveWatch(
                Path(folder),
                fingerprint,
                lambda: self._of_save() if self._steps.made else {},
                lambda: self._steps.made,
                has_resumed=saved_epochs is not None,
                replay_place=lambda: self._of_replayed_save(saved_epochs),
            )

    def run_began(self) -> None:
        """Note the run's counts apart from this node's.

        The daemon adds this node's latest steps only with a delay, so a count that seems to have fallen is kept.
        """
        header, view = self._header, self._view
        self._other_steps = max(self._other_steps, header.global_steps - header.step)
        self._other_samples = max(self._other_samples, header.global_samples - header.samples)
        self.earlier_steps = max(self.earlier_steps, max(0, view.global_steps - view.step) + self._first_step)

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _of_replayed_save(self, saved_epochs: int | None) -> dict[str, Any]:
        """Return `_of_save` in the replay of an epoch that the script's checkpoint lacks; else no fields.

        A save there has the loaded optimizer state, but a later scheduler. So it must not pass for the loaded one.
        """
        passes = self._steps.passes
        is_replay = passes.current is not None and passes.current.no_op
        return self._of_save() if is_replay and saved_epochs is not None and passes.epoch >= saved_epochs else {}

    def _of_save(self) -> dict[str, Any]:
        """Return the fields of a `Save` that say where the training is."""
        run, passes, first = self._progress(), self._steps.passes, self.first_round
        place: dict[str, Any] = {
            "steps": max(run.steps, self._other_steps + self._header.step),
            "samples": max(run.samples, self._other_samples + self._header.samples),
            "extra": max(0, run.extra_samples),
            "target": run.weighted_target or 0,
            "epochs": 0 if passes.current is None else passes.epoch + passes.current.closed,
        }
        if 0 < (passes.epoch + 1) * passes.epoch_samples <= place["samples"] - place["extra"]:
            # The script may save after the epoch's last step, but within the pass.
            place["is_in_pass"] = place["epochs"] <= passes.epoch
            place["epochs"] = passes.epoch + 1
        if first is not None and first.value >= passes.first_epoch:
            place["loop_start"] = first.value - passes.first_epoch
        if first is not None and first.left:
            place["loop_epochs"] = passes.first_epoch + first.left
        return place
