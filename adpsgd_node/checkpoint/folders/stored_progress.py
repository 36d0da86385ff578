"""Read from a node's files how far its run is."""

from __future__ import annotations

import contextlib

from adpsgd_node.checkpoint.extra_files import EXTRA_SAMPLES_FILE, MAX_EXTRA_SAMPLES_BYTES, with_extra_samples
from adpsgd_node.checkpoint.folders.run_folder import RunFolder
from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.core.run.script_progress import ScriptProgress, script_progress
from adpsgd_node.errors import CheckpointError


def progress_of(folder: RunFolder, *, live: bool = False) -> ScriptProgress:
    """Return how far the run is in a folder's checkpoint or model. live: as a running node has noted it last."""
    record = folder.record
    totals = Totals(0, 0) if folder.checkpoint is None else totals_of(folder.checkpoint)
    if folder.model is not None and (at := folder.model.run_progress).samples > totals.samples:
        totals = Totals(at.steps, at.samples, max(record.extra, totals.extra))
    if live and record.samples > totals.samples:
        totals = Totals(record.steps, record.samples, record.extra)
    return script_progress(record.state, totals, record.script_target, record.script_steps)


def totals_of(checkpoint: Checkpoint) -> Totals:
    """Return the run's counters in a checkpoint."""
    manifest, extra = checkpoint.manifest, 0
    with contextlib.suppress(CheckpointError):  # the progress is then somewhat too high
        if (content := checkpoint.read_extra(EXTRA_SAMPLES_FILE, MAX_EXTRA_SAMPLES_BYTES)) is not None:
            extra = with_extra_samples(manifest, content).run_extra
    return Totals(manifest.run_steps, manifest.run_samples, extra)
