"""Store the few models that a script has kept, so that a script which has missed their validations can have them.

A model is *held* by the files that the script has written while it had that model, as long as these are unchanged,
and by each place of the script that has asked for its `state_dict` or copied it, until that place asks again. So a
best model in memory is held as well as one in a file. The first model that the script has validated stays, so that a
late script never has to validate weights that the run did not have. Runs on rank 0.
"""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from adpsgd_node.checkpoint.models.kept_file import models_in, name_of, write_vector
from adpsgd_node.core.agreement.message import MAX_KEPT, KeptModel, is_of_average
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.resume.files.model_files import is_model
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import read_text
from adpsgd_node.trainer.reporting.warning import inform

RECORD_FILE = "holders.json"
FORMAT = 1
MAX_RECORD_BYTES = 1 << 20
MAX_HOLDERS = 64
"""Most files, and most places, that are noted for one model."""

FIRST, UNAGREED = "first validation", "latest validation without all nodes"
"""Stand among the places of the script."""

Stamp = list[int]
"""The size and the time of a file. A rename keeps both."""


@dataclass(slots=True)
class _Holders:
    sites: list[str] = field(default_factory=list)
    files: dict[str, Stamp] = field(default_factory=dict)

    def have(self, path: str, stamp: Stamp) -> bool:
        """Return whether that file is one of these files, perhaps renamed or copied.

        Checkpoints have equal sizes, and a file system's clock is coarse, so another file may have the same stamp.
        """
        with contextlib.suppress(OSError):
            return any(
                own == path or _stamp(own) != stamp or filecmp.cmp(own, path, shallow=False)
                for own, own_stamp in self.files.items()
                if own_stamp == stamp
            )
        return False


class KeptModels:
    """The kept models of one script. A thread writes their files."""

    def __init__(self, folder: Path, best_paths: Callable[[], Collection[str]]) -> None:
        """best_paths: returns the files that the script has written with its best score."""
        self.folder = folder
        self._best_paths = best_paths
        self._models = self._read()
        self._unwritten: dict[KeptModel, tuple[Vector, bytes]] = {}
        self._record = ""
        self._writer = ThreadPoolExecutor(1, "adpsgd-kept-models")
        self._writing: Future[None] | None = None
        self._has_failed = False

    def __contains__(self, model: KeptModel) -> bool:
        return model in self._models

    @property
    def models(self) -> list[KeptModel]:
        return list(self._models)

    def has_first(self, *, of_average: bool) -> bool:
        """Return whether the first model, or moving average, that the script has validated is kept."""
        kept = (model for model, holders in self._models.items() if FIRST in holders.sites)
        return any(is_of_average(model.round) == of_average for model in kept)

    def keep(
        self, model: KeptModel, site: str, values: Callable[[], Vector], changed: Callable[[], bytes] = bytes
    ) -> None:
        """Note that a place of the script takes the model that it has at present.

        values: returns that model's vector. changed: returns its `ChangedTensors`.
        """
        if model not in self._models:
            # After a kill, the run may come to a position for the second time.
            self._models = {one: holders for one, holders in self._models.items() if one.round != model.round}
            self._models[model], self._unwritten[model] = _Holders(), (values(), changed())
        for one, holders in self._models.items():
            if site in holders.sites and is_of_average(one.round) == is_of_average(model.round):
                holders.sites.remove(site)
        self._models[model].sites = [*self._models[model].sites, site][-MAX_HOLDERS:]
        self._store()

    def note_files(self, paths: Iterable[str], present: Collection[KeptModel]) -> None:
        """Note the files that the script has written or renamed, and drop the models that nothing holds.

        present: the models that the script has had meanwhile.
        """
        for path in paths:
            stamp = _stamp(path)
            earlier = [holders for holders in self._models.values() if holders.have(path, stamp)]
            for holders in earlier or [self._models[one] for one in present if one in self._models]:
                if len(holders.files) < MAX_HOLDERS and is_model(path, or_archive=True):
                    holders.files[path] = stamp
        for holders in self._models.values():
            holders.files = {path: stamp for path, stamp in holders.files.items() if _stamp(path) == stamp}
        self._drop_surplus()
        self._store()

    def await_files(self) -> None:
        if self._writing is not None:
            self._writing.result()

    def _drop_surplus(self) -> None:
        best = set(self._best_paths())

        def worth(model: KeptModel) -> tuple[bool, bool, bool, int]:
            holders = self._models[model]
            return FIRST in holders.sites, not best.isdisjoint(holders.files), bool(holders.sites), model.round

        held = sorted((one for one, holders in self._models.items() if holders.sites or holders.files), key=worth)
        kinds = ([one for one in held if is_of_average(one.round) == kind] for kind in (False, True))
        self._models = {one: self._models[one] for models in kinds for one in models[-MAX_KEPT:]}
        for model in self._unwritten.copy().keys() - self._models.keys():
            self._unwritten.pop(model, None)

    # The files

    def _store(self) -> None:
        entries = [[*model, holders.sites, holders.files] for model, holders in self._models.items()]
        if (record := json.dumps({"format": FORMAT, "models": entries})) != self._record and entries:
            self._record = record
            with contextlib.suppress(RuntimeError):  # the script saves in an exit handler, when no thread can start
                self._writing = self._writer.submit(self._write, record)

    def _write(self, record: str) -> None:
        if record != self._record:  # a later call follows
            return
        kept = set(self._models.copy())
        try:
            for model, (values, changed) in self._unwritten.copy().items():
                self._unwritten.pop(model, None)
                write_vector(self.folder / name_of(model), [values], changed)
                kept.add(model)
            with write_atomically(self.folder / RECORD_FILE) as file:
                file.write(record.encode())
            for model in set(models_in(self.folder)) - kept:
                (self.folder / name_of(model)).unlink()
        except OSError as error:
            if not self._has_failed:
                inform(f"cannot write to {self.folder}: {error.strerror}. A late node may not get the best model")
            self._has_failed = True

    def _read(self) -> dict[KeptModel, _Holders]:
        """Return the models of earlier starts. Without a sound record, each counts as held by a place of its own."""
        found = {model: _Holders([name_of(model)]) for model in models_in(self.folder)}
        with contextlib.suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            stored = json.loads(read_text(self.folder / RECORD_FILE, MAX_RECORD_BYTES))
            for number, steps, sites, files in stored["models"] if stored["format"] == FORMAT else ():
                if (model := KeptModel(number, steps)) in found:
                    found[model] = _Holders(list(map(str, sites)), {str(path): files[path] for path in files})
        return found


def _stamp(path: str) -> Stamp:
    with contextlib.suppress(OSError, ValueError):
        found = os.stat(path)
        return [found.st_size, found.st_mtime_ns]
    return []
