"""Begin or continue a run where the script's own checkpoint has left off.

The script asks for that in the model buffer's header, and waits for the answer (`drivers/own_checkpoint.py`). The
checkpoint's steps and samples become one entry of the run's counters (`SCRIPT_CHECKPOINT`).
"""

from __future__ import annotations

from adpsgd_node.core.loop.start import target_is_rest
from adpsgd_node.core.run.progress import SCRIPT_CHECKPOINT, ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.limits import MAX_COUNT

FOUNDER_S = 10.0
"""How long a node that has copied its model waits for the position of the node that has started the run. The run's
model is that of the latter's script, which need not have a checkpoint."""


class ScriptPosition:
    """Answers the script's request to begin the run at the position of its checkpoint."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._lost: ProgressEntry | None = None
        """The entry `SCRIPT_CHECKPOINT` while the run had no progress. It is not 0 if an earlier start of the run has
        left no checkpoint, and it can only grow. None if this node has not seen the run without progress."""
        self._asked_at: float | None = None
        """Time at which this node first saw the open request."""
        self._log = EventLog("run")

    def follow(self, header: Header, progress: ProgressCounter, now: float) -> None:
        """Handle an open request. Call this whenever a node with a model has shown the run's counters to its script.

        A request that is granted is answered only at the next call, when the script can see the new counters.
        """
        samples, trained = min(header.begin_samples, MAX_COUNT // 2), progress.totals().samples
        if not trained:
            self._lost = progress.of(SCRIPT_CHECKPOINT)
        if header.begin_samples == header.begin_answered:
            return
        self._asked_at = now if self._asked_at is None else self._asked_at
        if self._run.follows_script:
            if self._catch_up(samples, progress):
                return
        elif self._is_behind(samples, progress) and self._fits_target(header):
            if not self._run.is_founder and now - self._asked_at < FOUNDER_S:
                return
            if (lost := self._lost) is not None and (self._run.is_founder or not trained):
                steps = min(header.begin_steps, MAX_COUNT // 2)
                if progress.merge([ProgressEntry(SCRIPT_CHECKPOINT, lost.steps + steps, lost.samples + samples)]):
                    self._run.begun_at = samples
                    self._log.notice(f"the run begins at {samples} samples, as the script's own checkpoint has so many")
                    return
        header.begin_answered, self._asked_at = header.begin_samples, None

    def _catch_up(self, samples: int, progress: ProgressCounter) -> bool:
        """Move the run forward to the script's position; return whether it was behind.

        The run's model has all the training of the script's checkpoint. But the counts of other nodes were late when
        the script saved, and some scripts leave out the rest of the epoch in which they have saved.
        """
        totals = progress.totals()
        if (missing := samples - totals.weighted) <= 0:
            return False
        self._run.begun_at = totals.samples + missing
        return progress.add_script_checkpoint(missing * totals.steps // max(1, totals.samples), missing)

    def _is_behind(self, samples: int, progress: ProgressCounter) -> bool:
        """Return whether the run is new, and does not count a checkpoint of so many samples yet."""
        trained = progress.totals().samples
        if self._run.state.newest_checkpoint.samples:
            return False
        if not self._run.is_founder or self._lost is None:
            return 2 * trained < samples  # the nodes' checkpoints may differ a little
        # A checkpoint that is not ahead of the run may have been written in this run.
        return trained < samples and progress.of(SCRIPT_CHECKPOINT).samples < self._lost.samples + samples

    def _fits_target(self, header: Header) -> bool:
        """Return whether the run's target includes the training of the script's checkpoint. If not, log why."""
        run, samples, epoch = self._run, header.begin_samples, header.begin_epoch_samples
        run.suggest(header.script_target)
        if not run.dataset_size:
            run.measure(epoch)
        target = run.target_samples or (run.asked.steps or 0) * samples // max(1, header.begin_steps)
        if not target:
            return True
        if target_is_rest(target, header.begin_left, epoch):
            self._log.info("the run begins at 0 samples, because its target is what is left of the script's loop")
            return False
        if target <= samples:
            self._log.warning(
                f"the script resumes from its own checkpoint at {samples} samples, but the run's target is only "
                f"{target}, so the run counts from 0 instead, and its learning rates may be wrong. Give the length of "
                "the whole training as the target, including the checkpoint's part, and start again with --fresh"
            )
        return target > samples
