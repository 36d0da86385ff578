"""Keep apart the models that several trainings of a script save under one name, such as `best.pt` for each fold.

A restarted script goes through its finished folds again, and loads each fold's best model. That must not be the model
which a later fold has saved there. So each training's version of such a file exists once: in place, or in
`VERSIONS_FOLDER` in that training's `SCRIPT_FOLDER`. The versions change places when the script joins with a training.
"""

from __future__ import annotations

import contextlib
import filecmp
import hashlib
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from adpsgd_node.resume.files.aside_file import copy_durably
from adpsgd_node.resume.files.journal import keep_beside
from adpsgd_node.resume.files.model_files import is_model
from adpsgd_node.resume.files.written_files import files_of_training
from adpsgd_node.resume.training_folders import TRAINING_FILE
from adpsgd_node.system.file_sync import sync_folder

VERSIONS_FOLDER = "model-versions"


class OtherTrainings:
    """The files of a script's other trainings, as one training sees them. No failure here may end the training."""

    def __init__(self, own: Path, folders: Sequence[Path], problems: list[str]) -> None:
        """folders: the `SCRIPT_FOLDER` of each training in their order, among them `own`. problems: gets warnings."""
        self.first = folders[0]
        self._own, self._problems = own, problems
        self._files = {folder: files_of_training(folder) for folder in folders if folder != own}
        at = folders.index(own)
        self.of_earlier = set[str]().union(*(self._files[folder] for folder in folders[:at]))
        self._later = folders[at + 1 :]
        self.of_later = set[str]().union(*(self._files[folder] for folder in self._later))
        self.has_later = any((folder / TRAINING_FILE).exists() for folder in self._later)
        """Whether an earlier start has joined with a later training."""
        self._unchanged = self.of_earlier - files_of_training(own) if self.of_earlier else set()
        """The files of earlier trainings that this one has never written."""

    def before_overwriting(self, path: str) -> None:
        """Keep the model of an earlier training, as this one is about to write that file."""
        if path in self._unchanged:
            self._unchanged.discard(path)
            with self._reporting(path):
                if is_model(path) and (owner := self._owner_of(path)) is not None:
                    _store(path, _version_in(owner, path))

    def to_swap(self, own_files: Collection[str]) -> set[str]:
        """Return those of this training's files whose place another training's model has."""
        common = (path for path in own_files if path in self.of_later or path in self.of_earlier)
        # A script that has removed its model before the next training has left no version of it.
        return {
            path
            for path in common
            if _version_in(self._own, path).exists() or (self._owner_of(path) in self._later and is_model(path))
        }

    def swap(self, path: str) -> None:
        """Store the file at a path for its training, and put this training's version there if it has one."""
        own = _version_in(self._own, path)
        with self._reporting(path):
            if os.path.isfile(path):
                if (owner := self._owner_of(path)) is not None:
                    _store(path, _version_in(owner, path))
                elif not any(_are_equal(path, _version_in(folder, path)) for folder in (self._own, *self._files)):
                    keep_beside(path, path)
                os.unlink(path)
            if own.exists() and os.path.isdir(os.path.dirname(path)):
                copy_durably(own, path)
                sync_folder(Path(path).parent)
                own.unlink()

    def _owner_of(self, path: str) -> Path | None:
        """Return the last of the other trainings that has written a file, and whose version is not stored."""
        writers = (folder for folder in reversed(self._files) if path in self._files[folder])
        return next((folder for folder in writers if not _version_in(folder, path).exists()), None)

    @contextlib.contextmanager
    def _reporting(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._problems.append(
                f"cannot keep the versions of {path} that the script's trainings have saved: {error.strerror}. After a "
                "restart, a training may load the model of another one. Give each training's file a name of its own"
            )


def _version_in(folder: Path, path: str) -> Path:
    digest = hashlib.blake2b(os.fsencode(path), digest_size=8).hexdigest()
    return folder / VERSIONS_FOLDER / digest / os.path.basename(path)


def _store(path: str, version: Path) -> None:
    version.parent.mkdir(parents=True, exist_ok=True)
    copy_durably(path, draft := version.with_name(f".{version.name}"))
    draft.replace(version)
    sync_folder(version.parent)


def _are_equal(path: str, version: Path) -> bool:
    return version.exists() and filecmp.cmp(path, version, shallow=False)
