"""Find out whether the script has resumed from a checkpoint that it wrote in this run, and how new that one is.

Such a checkpoint competes with those of the nodes: the node offers its progress to the others as that of a checkpoint
of its own, and if it is the newest, the script's parameters become the run's model. On a volume that machines share,
the script of another node may have written that checkpoint, so the records of the run's other folders count, too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from adpsgd_node.checkpoint.folders.siblings import Sibling
from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.resume.saves import Save, find_save, read_saves
from adpsgd_node.wire.trainer import Go, Ready


class ScriptCheckpoint:
    """What the records of `resume.saves` say of a node's present script."""

    def __init__(self, folder: Path) -> None:
        """folder: the node's `SCRIPT_FOLDER`."""
        self.competes = True
        """False with allreduce, whose nodes can share only the optimizer state of a node's checkpoint."""
        self.siblings: Callable[[], Sequence[Sibling]] = tuple
        """Returns the run's other folders on this node's volume."""
        self.loaded: Save | None = None
        """The save from which the script has resumed; None if there is none, or the script has not joined yet."""
        self._folder = folder
        self._latest: Save | None = None
        self._ready: Ready | None = None

    def read(self, ready: Ready | None = None) -> None:
        """Read the records from the disk. ready: the message of a script that has joined since the last call."""
        own, ready = read_saves(self._folder), ready or self._ready
        if ready is not None:
            digests = ready.weights, ready.optimizer, ready.first_weights, ready.first_moments
            records = [own, *(read_saves(sibling.script_folder, digests) for sibling in self.siblings())]
            ready = _as_recorded(ready, [save for saves in records for save in saves])
            self.loaded = _find_loaded(ready, records)
        self._latest, self._ready = own[-1] if own else None, ready

    @property
    def has_saved_weights(self) -> bool:
        """Whether the script's weights are those of `loaded`, which may have been recognized by the optimizer alone."""
        return self.loaded is not None and self._ready is not None and self._ready.weights in self.loaded.weights

    def beyond(self, checkpoint: Checkpoint | None) -> Save | None:
        """Return the script's save if it is newer than this checkpoint of the node.

        A script that has not joined yet may be loading its latest save, so that counts, and other nodes wait for it.
        """
        save = self._latest if self._ready is None else self.loaded
        samples = 0 if checkpoint is None else checkpoint.manifest.run_samples
        return save if self.competes and save is not None and save.samples > samples else None

    def newest(self, checkpoint: Checkpoint | None) -> RunProgress | None:
        """Return the progress of the script's save or of this checkpoint, whichever is newer; None without either."""
        if (save := self.beyond(checkpoint)) is not None:
            return RunProgress(save.samples, save.steps)
        return None if checkpoint is None else checkpoint.manifest.run_progress

    def has_newer_optimizer(self, checkpoint: Checkpoint | None) -> bool:
        """Return whether the script has loaded an optimizer state that this checkpoint's must not replace."""
        save = self.beyond(checkpoint)
        return save is not None and self._ready is not None and self._ready.optimizer in save.optimizer

    def tell(self, go: Go, samples: int) -> Go:
        """Add what the script's loop needs to find its place in a run that has so many samples."""
        known = self.loaded or self._latest
        return replace(
            go,
            saved_epochs=() if self.loaded is None else (self.loaded.epochs,),
            saved_in_pass=self.loaded is not None and bool(self.loaded.is_in_pass),
            is_at_save=self.loaded is not None and self.loaded.samples == samples and not go.donor,
            saved_progress=() if (save := self.loaded) is None else (save.samples - save.extra, save.target),
            loop_start=() if known is None or known.loop_start is None else (known.loop_start,),
            loop_epochs=0 if known is None else known.loop_epochs,
        )


def _find_loaded(ready: Ready, records: Sequence[Sequence[Save]]) -> Save | None:
    """Return the save that fits the script best; of equally good ones, that of the first record.

    Each record is searched by itself, as one node's initial values may be a checkpoint that another node has saved.
    Scripts that agree on a model save the same weights, so only the optimizer's state shows whose file it is.
    """
    found = filter(None, (find_save(saves, ready.weights, ready.optimizer) for saves in records))
    return max(found, key=lambda save: (ready.weights in save.weights, ready.optimizer in save.optimizer), default=None)


def _as_recorded(ready: Ready, saves: list[Save]) -> Ready:
    """Use the digests of the first rows where only these are known, as after a change in the number of ranks."""
    weights = {digest for save in saves for digest in save.weights}
    moments = {digest for save in saves for digest in save.optimizer}
    if ready.weights not in weights and ready.first_weights in weights:
        ready = replace(ready, weights=ready.first_weights)
    if ready.optimizer not in moments and ready.first_moments in moments:
        ready = replace(ready, optimizer=ready.first_moments)
    return ready
