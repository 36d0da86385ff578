"""Find the output folders of the run's other nodes beside a node's own, as on a volume that machines share.

What a volume holds belongs to the run, so a node also reads the saves and the best models in these folders. It never
writes there. Their nodes may be running, or may have been killed at any moment.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.checkpoint.folders.run_folder import MAX_FOLDERS, checkpoints_of, record_of
from adpsgd_node.checkpoint.run_file import MAX_RUN_BYTES, RUN_FILE, decode_run
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import RunId
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.resume.training_folders import NAME, training_folder


@dataclass(frozen=True, slots=True)
class Sibling:
    """The output folder of another node of the same run."""

    path: Path
    checkpoints: Path
    state: RunState
    """The run as that node has last stored it."""

    @property
    def script_folder(self) -> Path:
        return self.checkpoints / SCRIPT_FOLDER


def find_siblings(output: Path, run_id: RunId, state: RunState) -> list[Sibling]:
    """Return the readable folders beside `output` that hold the same training as a node with this state.

    The run's name is not enough: with `--output`, each experiment may be a run named "default". So a folder must also
    have the run's number of resets, and the time at which the run began. A node that has not heard of that time has no
    siblings.
    """
    if not state.begun_ms:
        return []
    return [
        sibling
        for sibling in _folders_beside(output, run_id)
        if (sibling.state.generation, sibling.state.begun_ms) == (state.generation, state.begun_ms)
        and not _has_files_from_before_reset(sibling, run_id)
    ]


def _folders_beside(output: Path, run_id: RunId) -> Iterator[Sibling]:
    """Yield the other folders with a record of a run of this name, among the first `MAX_FOLDERS` entries."""
    if (later := NAME.fullmatch(output.name)) is not None and (output.parent / RUN_FILE).exists():
        yield from _later_beside(output.parent, run_id, int(later[1]))
        return
    try:
        paths = sorted(itertools.islice(output.parent.iterdir(), MAX_FOLDERS))
    except OSError:
        return
    for path in paths:
        with contextlib.suppress(OSError):  # another user's folder
            if path.name != output.name and (record := record_of(path, run_id)) is not None:
                yield Sibling(path, checkpoints_of(path, record), record.state)


def _later_beside(output: Path, run_id: RunId, number: int) -> Iterator[Sibling]:
    """Yield the folders of a later training inside those that lie beside a node's output folder."""
    for first in _folders_beside(output, run_id):
        path = training_folder(first.path, number)
        with contextlib.suppress(OSError):
            if (record := record_of(path, run_id)) is not None:
                yield Sibling(path, training_folder(first.checkpoints, number), record.state)


def _has_files_from_before_reset(sibling: Sibling, run_id: RunId) -> bool:
    """Return whether a node has heard of a reset, but has ended before it has moved its files aside."""
    if not sibling.state.generation:
        return False
    try:
        newest = next(Store(sibling.checkpoints, keep=1).usable(run_id, lambda _: None), None)
        if newest is None:
            return False
        record = newest.decode_extra(RUN_FILE, MAX_RUN_BYTES, decode_run)
    except (OSError, CheckpointError):
        return True
    return record is None or record.state.generation < sibling.state.generation
