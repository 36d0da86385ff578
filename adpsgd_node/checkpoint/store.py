"""Store the checkpoints of one node in one folder; each of them is complete or not there at all.

    000007/               a checkpoint; a larger number is a later one
        manifest.json     written last; has the sizes and digests of the two below
        model.safetensors
        trainer.pt
        beside.json       has those of further files, which the manifest cannot list; may be missing
    .tmp-8a1f.../         a checkpoint being written; renamed to its number once all its files are synced
    .trainer/             here the trainer writes its part, which is then moved into the checkpoint
    .lease-000001, .lock  keep the folder for the daemon that writes here (`folders/lease.py`)

A checkpoint is used if its manifest is valid and belongs to this run and model, and its files have the sizes and
digests in the manifest. Any other is reported with its path and the reason, and the one before it is tried.
"""

from __future__ import annotations

import contextlib
import errno
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.disk import FileWriter
from adpsgd_node.checkpoint.extra_files import SPEC_FILE
from adpsgd_node.checkpoint.folders.lease import Claim, Lease
from adpsgd_node.checkpoint.manifest import (
    LIST_FILE,
    MANIFEST_FILE,
    MAX_LIST_BYTES,
    MAX_MANIFEST_BYTES,
    MODEL_FILE,
    TRAINER_FILE,
    Manifest,
    StoredFile,
    decode_extra_files,
    decode_manifest,
    encode_extra_files,
    encode_manifest,
    valid_extra_name,
)
from adpsgd_node.checkpoint.run_file import MAX_RUN_BYTES, RUN_FILE, RunRecord, decode_run
from adpsgd_node.errors import CheckpointError, ConfigError
from adpsgd_node.ids import RunId
from adpsgd_node.system.file_sync import sync_folder, sync_path

TEMPORARY = ".tmp-"
TRAINER_FOLDER = ".trainer"
NUMBER_DIGITS = 6
ALWAYS_LISTED = (RUN_FILE, SPEC_FILE)
"""Further files that a checkpoint has if it has any."""
MAX_VERIFIED_BYTES = 16 << 20
"""Larger further files, which hold frozen tensors, are compared with their digests only when they are used."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """One complete checkpoint, as its manifest describes it."""

    path: Path
    manifest: Manifest

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.manifest.files)

    @property
    def model(self) -> Path:
        return self.path / MODEL_FILE

    @property
    def trainer(self) -> Path | None:
        """Path of the trainer's part; None if it is missing."""
        listed = any(file.name == TRAINER_FILE for file in self.manifest.files)
        return self.path / TRAINER_FILE if listed else None

    def verify(self) -> None:
        """Compare the digest of every file. Raises `CheckpointError` naming the first damaged one."""
        for file in self.manifest.files:
            self.verify_file(file.name)

    def verify_file(self, name: str) -> None:
        """Compare the digest of one file, as `verify` does."""
        file = next(file for file in self.manifest.files if file.name == name)
        path = self.path / name
        with disk.reading(path):
            found = disk.digest_of(path)
        if found != file:
            raise CheckpointError(f"{path} is damaged: its SHA-256 differs from the one in {MANIFEST_FILE}")

    def extra_files(self) -> tuple[StoredFile, ...]:
        """Return the further files, which `beside.json` lists. Raises `CheckpointError` if that list is damaged."""
        path = self.path / LIST_FILE
        with disk.reading(path):
            # The manifest does not mention the list, so only the files that it would list show that it is lost.
            if not path.exists() and not any((self.path / name).exists() for name in ALWAYS_LISTED):
                return ()
            return decode_extra_files(disk.read_small(path, MAX_LIST_BYTES))

    def verify_extra_files(self) -> None:
        """Compare the digests of the further files, but only the sizes of large ones. Raises `CheckpointError`."""
        for file in self.extra_files():
            _check_size(self.path, file)
            if file.size_bytes <= MAX_VERIFIED_BYTES:
                self.read_extra(file.name, file.size_bytes)

    def read_extra(self, name: str, most: int) -> bytes | None:
        """Return the content of one of these files of up to `most` bytes; None if missing. Raises `CheckpointError`."""
        listed = next((file for file in self.extra_files() if file.name == name), None)
        if listed is None:
            return None
        path = self.path / name
        with disk.reading(path):
            content = disk.read_small(path, most)
        if disk.stored(name, content) != listed:
            raise CheckpointError(f"{path} is damaged: its SHA-256 differs from the one in {LIST_FILE}")
        return content

    def decode_extra(self, name: str, most: int, decode: Callable[[bytes], T]) -> T | None:
        """Decode one of these files, as `read_extra`. `decode` raises an error that begins with the file's name."""
        content = self.read_extra(name, most)
        with disk.reading(self.path / name):
            return None if content is None else decode(content)


class Store:
    """The folder of one node's checkpoints."""

    def __init__(self, folder: Path, keep: int) -> None:
        self.folder = folder
        self._keep = keep
        self._lease: Lease | None = None
        self._within: Store | None = None
        self._device = 0
        """Device number of the folder's disk."""

    @property
    def trainer_folder(self) -> Path:
        """The folder in which the trainer writes its part of a checkpoint."""
        return self.folder / TRAINER_FOLDER

    def open(self, on_lost: Callable[[], object] = lambda: None, within: Store | None = None) -> list[Path]:
        """Take the folder's lease, and remove the incomplete checkpoints in it. Returns their paths.

        on_lost: is called, from any thread, when another node is found to have taken the folder.
        within: an open store whose folder has this one. Its lease then holds for both.

        Raises `ConfigError` if the folder cannot be written to, or another node uses it.
        """
        self._within, self._lease = within, claim_folder(self.folder, on_lost) if within is None else None
        try:
            self.folder.mkdir(exist_ok=True)
            abandoned = sorted(path for path in self.folder.iterdir() if path.name.startswith(TEMPORARY))
            for path in abandoned:
                shutil.rmtree(path)
            if self.trainer_folder.exists():
                shutil.rmtree(self.trainer_folder)
            self.trainer_folder.mkdir()
            self._device = self.folder.stat().st_dev
        except OSError as error:
            raise _unwritable(self.folder, error) from None
        return abandoned

    def recreate_folder(self) -> bool:
        """Create the folder again if somebody has removed it. Returns whether that was necessary. Raises `OSError`.

        If the folder's disk is no longer mounted, the folder is not created: it would fill the disk below the mount
        point. This also raises if another node has taken the folder.
        """
        if self.trainer_folder.is_dir():
            self.check_held()
            return False
        above = next(path for path in (self.folder, *self.folder.absolute().parents) if path.exists())
        if above.stat().st_dev != self._device:
            raise OSError(errno.ENODEV, "the disk of this folder is no longer mounted")
        self.folder.mkdir(parents=True, exist_ok=True)
        self.check_held()
        self.trainer_folder.mkdir(exist_ok=True)
        return True

    def check_held(self) -> None:
        """Raise `OSError` if another node has taken the folder, and so may have changed what is in it."""
        if self._within is not None:
            self._within.check_held()
        if self._lease is not None and not self._lease.holds():
            raise OSError(errno.EBUSY, "another node writes to this folder now")

    def close(self) -> None:
        """Release the folder's lease. May be called again."""
        if self._lease is not None:
            self._lease.close()
            self._lease = None

    def paths(self) -> list[Path]:
        """Return the folders of all checkpoints, the newest first, even of damaged ones."""
        try:
            named = [path for path in self.folder.iterdir() if path.name.isdecimal() and path.name.isascii()]
        except OSError:
            return []
        return sorted(named, key=lambda path: int(path.name), reverse=True)

    def usable(self, run_id: RunId, on_error: Callable[[CheckpointError], None]) -> Iterator[Checkpoint]:
        """Yield the checkpoints that look complete and belong to this run, the newest first.

        `on_error` is called with an error for each checkpoint that is skipped. The digests of the files are not
        compared yet: see `Checkpoint.verify`.
        """
        for path in self.paths():
            try:
                checkpoint = _read(path)
            except CheckpointError as error:
                on_error(error)
                continue
            if (other := checkpoint.manifest.run_id) == run_id:
                yield checkpoint
            else:
                on_error(CheckpointError(f"{path} is a checkpoint of run {other!r}, not of run {run_id!r}"))

    def draft(self) -> Draft:
        """Start a new checkpoint. Raises `OSError`."""
        folder = self.folder / f"{TEMPORARY}{uuid.uuid4().hex}"
        folder.mkdir(mode=0o700)
        return Draft(self, folder)

    def publish(self, folder: Path) -> Path:
        """Rename a finished draft to the next number, and return its new path. Raises `OSError`."""
        self.check_held()
        number = max((int(path.name) for path in self.paths()), default=0) + 1
        path = self.folder / f"{number:0{NUMBER_DIGITS}}"
        folder.rename(path)
        sync_folder(self.folder)
        return path

    def newest_run(self) -> RunId | None:
        """Return the run of the newest checkpoint with a valid manifest; None if there is none."""
        for path in self.paths():
            with contextlib.suppress(CheckpointError):  # an earlier one may have a valid manifest
                return _read(path).manifest.run_id
        return None

    def models(self, run_id: RunId) -> list[Checkpoint]:
        """Return this run's checkpoints whose model looks complete, whatever the trainer's part, the newest first."""
        found = []
        for path in self.paths():
            with contextlib.suppress(CheckpointError):  # `usable` has reported it
                found.append(_read(path, but=TRAINER_FILE))
        return [checkpoint for checkpoint in found if checkpoint.manifest.run_id == run_id]

    def run_record(self, run_id: RunId) -> RunRecord | None:
        """Return the newest sound copy of the run's record in a checkpoint; None if there is none."""
        for path in self.paths():
            with contextlib.suppress(CheckpointError):  # an earlier checkpoint may have a sound copy
                record = _read(path, but=TRAINER_FILE).decode_extra(RUN_FILE, MAX_RUN_BYTES, decode_run)
                if record is not None and record.run_id == run_id:
                    return record
        return None

    def prune(self, run_id: RunId) -> list[Path]:
        """Remove this run's checkpoints beyond the number to keep, and return their paths. Raises `OSError`.

        A checkpoint is removed only if a later one of the same model was trained on at least as many samples.
        Checkpoints of another run or model stay. The newest one with a trainer's part is always kept, because later
        ones may have been written while no script was running. If necessary it replaces the oldest of those to keep,
        but never the newest of all.
        """
        own: list[Checkpoint] = []
        surplus: list[Path] = []
        for path in self.paths():
            try:
                checkpoint = _read(path)
            except CheckpointError:  # a damaged one does not count as kept, so a complete one before it stays
                surplus += [path] if len(own) >= self._keep and not self._is_ahead(path, own) else []
                continue
            if checkpoint.manifest.run_id == run_id and (
                not own or checkpoint.manifest.schema == own[0].manifest.schema
            ):
                own.append(checkpoint)
        kept = own[: self._keep]
        with_trainer = next((checkpoint for checkpoint in own if checkpoint.trainer is not None), None)
        if with_trainer is not None and with_trainer not in kept:
            kept = [*kept[: max(1, self._keep - 1)], with_trainer]
        furthest = max((checkpoint.manifest.run_progress for checkpoint in kept), default=None)
        surplus += [
            checkpoint.path
            for checkpoint in own
            if checkpoint not in kept and furthest is not None and checkpoint.manifest.run_progress <= furthest
        ]
        if surplus:
            self.check_held()
        for path in surplus:
            # Rename first: a crash while deleting then leaves a temporary folder, not an incomplete checkpoint.
            abandoned = self.folder / f"{TEMPORARY}{uuid.uuid4().hex}"
            path.rename(abandoned)
            shutil.rmtree(abandoned)
        return surplus

    @staticmethod
    def _is_ahead(path: Path, later: list[Checkpoint]) -> bool:
        """Return whether a damaged checkpoint has a complete model that was trained further than all later ones."""
        try:
            manifest = _read(path, but=TRAINER_FILE).manifest
        except CheckpointError:
            return False
        same = [one.manifest.run_progress for one in later if one.manifest.schema == manifest.schema]
        return manifest.run_progress > max(same, default=manifest.run_progress)


class Draft:
    """A checkpoint that is being written; it becomes visible when `commit` renames its folder.

    All methods block and may raise `OSError`; call `discard` then.
    """

    def __init__(self, store: Store, folder: Path) -> None:
        self._store = store
        self._folder = folder
        self._files: list[StoredFile] = []
        self._extra: list[StoredFile] = []

    def create(self, name: str) -> FileWriter:
        """Open a new file of the checkpoint. Pass the result of its `close` to `add`."""
        return FileWriter(self._folder / name)

    def add(self, file: StoredFile) -> None:
        """List a file in the manifest."""
        self._files.append(file)

    def take(self, source: Path, name: str) -> None:
        """Move a file that another process has written into the checkpoint, and sync it."""
        target = self._folder / name
        source.rename(target)
        self.add(disk.digest_of(target))  # first, as the kernel writes the file meanwhile
        sync_path(target)

    def add_extra(self, name: str, content: bytes) -> None:
        """Write a small further file, and list it in `beside.json`."""
        assert valid_extra_name(name), name
        self._extra.append(self.write(name, [content]))

    def link_extra(self, source: Path, listed: StoredFile) -> None:
        """Add a large file that never changes, as a hard link or else a copy, and list it in `beside.json`."""
        assert valid_extra_name(listed.name), listed.name
        disk.link(source, self._folder / listed.name)
        self._extra.append(listed)

    def commit(self, manifest: Manifest) -> Checkpoint:
        """Write the manifest, sync the folder, and rename it to the checkpoint's number."""
        whole = replace(manifest, files=tuple(self._files))
        if self._extra:
            self.write(LIST_FILE, [encode_extra_files(tuple(self._extra))])
        self.write(MANIFEST_FILE, [encode_manifest(whole)])
        sync_folder(self._folder)
        return Checkpoint(self._store.publish(self._folder), whole)

    def write(self, name: str, parts: Iterable[bytes | memoryview]) -> StoredFile:
        """Write a whole file of the checkpoint; return its name, size and digest, for `add`."""
        writer = self.create(name)
        try:
            writer.write(parts)
        except BaseException:
            writer.abandon()
            raise
        return writer.close()

    def discard(self) -> None:
        """Remove the files written so far. Those that cannot be removed now are removed at the next start."""
        with contextlib.suppress(OSError):  # the next start removes it
            shutil.rmtree(self._folder)


def claim_folder(folder: Path, on_lost: Callable[[], object] | None) -> Lease:
    """Take the lease of a node's folder. May wait for the lease of a vanished machine to expire. Raises `ConfigError`.

    on_lost: as for `Claim.acquire`; None: only reserve the folder, so that the next call does not wait.
    """
    try:
        lease = Claim(folder).reserve() if on_lost is None else Claim(folder).acquire(on_lost)
    except OSError as error:
        raise _unwritable(folder, error) from None
    if lease is None:
        raise ConfigError(
            f"another node already writes its checkpoints to {folder}: start this node with another --name, or with "
            "another folder for --output and --checkpoints if you use these options"
        )
    return lease


def _unwritable(folder: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"cannot write checkpoints to {folder} ({error.strerror or error}): start this node with another folder for "
        "--checkpoints"
    )


def _read(path: Path, but: str = "") -> Checkpoint:
    """Read a checkpoint's manifest, and check that its files exist and have their full size.

    `but`: name of a file to ignore, as if the manifest did not list it.
    """
    where = path / MANIFEST_FILE
    with disk.reading(where):
        manifest = decode_manifest(disk.read_small(where, MAX_MANIFEST_BYTES))
    if but:
        manifest = replace(manifest, files=tuple(file for file in manifest.files if file.name != but))
    for file in manifest.files:
        _check_size(path, file)
    if not any(file.name == MODEL_FILE for file in manifest.files):
        raise CheckpointError(f"{where} lists no {MODEL_FILE}, so this checkpoint has no model")
    return Checkpoint(path, manifest)


def _check_size(folder: Path, file: StoredFile) -> None:
    """Raise `CheckpointError` unless a file exists, and has its full size."""
    path = folder / file.name
    with disk.reading(path):
        size_bytes = path.stat().st_size
    if size_bytes != file.size_bytes:
        raise CheckpointError(f"{path} is damaged: it has {size_bytes} bytes instead of {file.size_bytes}")
