"""Write a model, in one file or in several with an index; a reader finds the whole new model or the one before.

Files have temporary names until all are complete and synced. The index comes last, in one rename, and only then are the
files of the earlier model removed. If the earlier index names files that the new model needs, the new files first get
other names, and an index of their own: no index ever names a mixture of two models.

A script does not wait for the disk if its model replaces none. The daemon then calls `sync_model`, before it records
that the run is finished. A start after a power cut in between sets a damaged file aside (`damaged_models`).

`ModelDraft` does this for any tensors. `WholeModel` uses it to write the whole model without torch: the same file, byte
for byte, as the trainer writes at the end of a run. The exchanged tensors come from a model buffer or a checkpoint as
fp32, in pieces and in any order, and each is converted to its own dtype. The frozen and constant tensors come from the
files that the trainer has saved for this purpose (`frozen_file`).
"""

from __future__ import annotations

import bisect
import contextlib
import json
import os
import re
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt

from adpsgd_node.checkpoint.model_file import CHECKSUM_KEY, StoredEntry, encode_header, float_dtype, read_header
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, entry_of, file_parts, find_large
from adpsgd_node.checkpoint.models.model_checksum import NO_CHECKSUM, checksum_of
from adpsgd_node.checkpoint.models.stored_model import (
    SET_KEY,
    ShardIndex,
    files_of,
    index_path,
    read_index,
    shard_names,
    shard_pattern,
    split,
    written_path,
)
from adpsgd_node.errors import TrainerError
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.system.file_sync import UNSUPPORTED, sync_file, sync_folder, sync_path

INFIX_BYTES = 8
"""Random bytes in names that no earlier model can have."""

LEFT_S = 3600.0
"""If none of a writer's temporary files has changed for this long, the writer was killed."""


class ModelDraft:
    """A model that is being written; its files have temporary names until `commit`. All methods block.

    If one raises `OSError`, call `abandon`; an earlier model at `path` is then unchanged.
    """

    def __init__(
        self, path: Path, entries: Sequence[StoredEntry], metadata: Mapping[str, str], max_shard_bytes: int = 0
    ) -> None:
        """max_shard_bytes: as for `split`."""
        self._path, self._syncs = path, True
        self._entries = entries
        self._shards = split(entries, max_shard_bytes)
        self._token = secrets.token_hex(INFIX_BYTES)
        self._metadata = {**metadata, SET_KEY: self._token} if len(self._shards) > 1 else dict(metadata)
        self._places: dict[str, tuple[int, int]] = {}
        """Number of the file, and offset in it, of each tensor."""
        self._sizes: list[int] = []
        """Size of each file in bytes."""
        self._open: tuple[int, IO[bytes]] | None = None
        """The file that was written to last, and its number: only one is open at a time."""
        path.parent.mkdir(parents=True, exist_ok=True)
        _remove_leftovers(path)
        names = shard_names(path, len(self._shards)) if len(self._shards) > 1 else [path.name]
        self._files = [self._temporary(name) for name in names]
        """The present paths of the files, as long as no model has them."""
        try:
            for number, (file, shard) in enumerate(zip(self._files, self._shards, strict=True)):
                header = self._header(number, NO_CHECKSUM)
                file.write_bytes(header)
                at = len(header)
                for entry in shard:
                    self._places[entry.name] = (number, at)
                    at += entry.size_bytes
                self._sizes.append(at)
        except BaseException:
            self.abandon()
            raise

    def reserve(self) -> None:
        """Reserve the space of all files, so that a full disk is found now and, if supported, not while writing."""
        for number, size_bytes in enumerate(self._sizes):
            try:
                os.posix_fallocate(self._file(number).fileno(), 0, size_bytes)
            except OSError as error:
                if error.errno not in UNSUPPORTED:
                    raise

    def write(self, name: str, offset: int, part: bytes | memoryview) -> None:
        """Write bytes of one tensor, from this offset within it on."""
        number, start = self._places[name]
        file = self._file(number)
        file.seek(start + offset)
        file.write(part)

    def write_all(self, parts: Iterable[memoryview]) -> None:
        """Write the bytes of all tensors, given in their order and in pieces of any length.

        Raises `TrainerError` if there are too few.
        """
        filled, rest = (part for part in parts if len(part)), memoryview(b"")
        for entry in self._entries:
            at = 0
            while at < entry.size_bytes:
                rest = rest if len(rest) else next(filled, rest)
                if not len(rest):
                    raise TrainerError(f"the model to be written ends within tensor {entry.name!r}")
                piece = rest[: entry.size_bytes - at]
                self.write(entry.name, at, piece)
                at, rest = at + len(piece), rest[len(piece) :]
        next(filled, None)  # lets their source end, which may hold a buffer that other threads wait for

    def commit(self, *, is_synced_later: bool = False) -> Path:
        """Give each file its checksum, sync the files, and put them in the place of an earlier model.

        Returns the path of the single file or of the index. Raises `OSError`.

        is_synced_later: whether `sync_model` follows. Files that replace a model are synced at once all the same.
        """
        self._syncs = not is_synced_later or written_path(self._path) is not None
        for number in range(len(self._files)):
            file = self._file(number)
            file.seek(len(self._header(number, NO_CHECKSUM)))
            checksum = checksum_of(file)  # read back, as the tensors were written in any order
            file.seek(0)
            file.write(self._header(number, checksum))
            self._sync(file)
        self._close()
        if len(self._files) > 1:
            return self._commit_shards()
        self._files[0].replace(self._path)
        self._sync_folder()
        self._files = []
        _remove_index(self._path)
        _remove_shards(self._path, keep=())
        return self._path

    def abandon(self) -> None:
        """Remove the files that no model has. May be called at any time."""
        with contextlib.suppress(OSError):  # the disk does not accept the buffered data
            self._close()
        for file in self._files:
            with contextlib.suppress(OSError):  # the file stays, with a name that shows it is temporary
                file.unlink(missing_ok=True)

    def _commit_shards(self) -> Path:
        """Give the shards their names, write the index, and remove the earlier model."""
        names, free = shard_names(self._path, len(self._files)), True
        with contextlib.suppress(TrainerError):  # there is no earlier index, or it names no files
            free = not set(names) & set(read_index(index_path(self._path)).files.values())
        first = names if free else shard_names(self._path, len(self._files), self._token)
        for number, name in enumerate(first):
            self._files[number] = self._files[number].replace(self._path.with_name(name))
        self._sync_folder()
        self._write_index(first)
        self._path.unlink(missing_ok=True)  # else it would be taken for the model
        _remove_shards(self._path, keep=first)
        if not free:
            # Without hard links, the shards keep their names, by which the index finds them as well.
            with contextlib.suppress(OSError):
                self._rename(first, names)
        return index_path(self._path)

    def _rename(self, present: Sequence[str], names: Sequence[str]) -> None:
        """Give the shards of the finished model other names, so that there is an index of all at any time."""
        for old, new in zip(present, names, strict=True):
            link = self._temporary(new)
            os.link(self._path.with_name(old), link)
            link.replace(self._path.with_name(new))
        self._sync_folder()
        self._write_index(names)
        _remove_shards(self._path, keep=names)

    def _write_index(self, names: Sequence[str]) -> None:
        """Write the index for shards with these names, in one rename."""
        files = {entry.name: name for name, shard in zip(names, self._shards, strict=True) for entry in shard}
        path = index_path(self._path)
        temporary = self._temporary(path.name)
        try:
            with temporary.open("wb") as file:
                file.write(ShardIndex(self._metadata, files).encode(sum(each.size_bytes for each in self._entries)))
                self._sync(file)
            self._files = []  # now the index names them
            temporary.replace(path)
        except BaseException:
            with contextlib.suppress(OSError):  # the first error is the one to raise
                temporary.unlink(missing_ok=True)
            raise
        self._sync_folder()

    def _sync(self, file: IO[bytes]) -> None:
        file.flush()
        if self._syncs:
            sync_file(file.fileno())

    def _sync_folder(self) -> None:
        if self._syncs:
            sync_folder(self._path.parent)

    def _header(self, number: int, checksum: str) -> bytes:
        """Return the header of a file, whose length does not depend on the checksum."""
        return encode_header(self._shards[number], {**self._metadata, CHECKSUM_KEY: checksum})

    def _temporary(self, name: str) -> Path:
        """Return a name that no other draft uses, not even one in a thread that waits for its disk."""
        return self._path.with_name(f".{name}.{self._token}.tmp")

    def _file(self, number: int) -> IO[bytes]:
        """Open a file of the model, and close the one before."""
        if self._open is not None and self._open[0] == number:
            return self._open[1]
        self._close()
        file = self._files[number].open("r+b")
        self._open = number, file
        return file

    def _close(self) -> None:
        if self._open is not None:
            _, file = self._open
            self._open = None
            file.close()


def write_tensors(
    path: Path,
    entries: Sequence[StoredEntry],
    parts: Iterable[memoryview],
    metadata: Mapping[str, str],
    max_shard_bytes: int = 0,
    *,
    is_synced_later: bool = False,
) -> Path:
    """Write a model from the bytes of its tensors, in the order of `entries`; return the path to open.

    Raises `TrainerError` naming the path; an earlier model there is then unchanged. See `ModelDraft.commit`.
    """
    try:
        draft = ModelDraft(path, entries, metadata, max_shard_bytes)
        try:
            draft.write_all(parts)
            return draft.commit(is_synced_later=is_synced_later)
        except BaseException:
            draft.abandon()
            raise
    except OSError as error:
        raise TrainerError(
            f"cannot write the model to {path}: {error.strerror or error}; choose another folder with --output"
        ) from error


def sync_model(path: Path) -> None:
    """Sync the files of a model, given the path to open. Raises `OSError`.

    Files that are gone are no error: the script may have put a save of its own in their place.
    """
    files = [path]
    with contextlib.suppress(TrainerError):
        files = [*files_of(path), path]
    for file in dict.fromkeys(files):
        with contextlib.suppress(FileNotFoundError):
            sync_path(file)
    with contextlib.suppress(FileNotFoundError):
        sync_folder(path.parent)


def _remove_leftovers(path: Path) -> None:
    """Remove the temporary files that killed processes have left beside `path`, also of models in several files."""
    name = re.sub(r"\d+", r"\\d+", re.escape(path.stem))  # exports have the number of samples in their names
    shard = r"(-[0-9a-f]{16})?-\d+-of-\d+"
    pattern = re.compile(rf"\.{name}({shard})?{re.escape(path.suffix)}(\.index\.json)?\.(?P<token>[0-9a-f]{{16}})\.tmp")
    with contextlib.suppress(OSError):  # the folder cannot be listed, or a writer has just finished
        found = [(match["token"], file) for file in path.parent.iterdir() if (match := pattern.fullmatch(file.name))]
        changed: dict[str, float] = {}
        for token, file in found:
            changed[token] = max(changed.get(token, 0.0), file.stat().st_mtime)
        for token, file in found:
            if time.time() - changed[token] > LEFT_S:
                file.unlink()


def _remove_index(path: Path) -> None:
    """Remove the index of an earlier model that this package has written, as a single file has taken its place."""
    index = index_path(path)
    with contextlib.suppress(TrainerError, OSError):  # there is none, or it stays: the single file counts
        if SET_KEY in read_index(index).metadata:
            index.unlink()


def _remove_shards(path: Path, keep: Sequence[str]) -> None:
    """Remove the files of earlier models that this package has written under this name, except those in `keep`."""
    pattern = shard_pattern(path)
    for file in path.parent.iterdir():
        if file.name in keep or not pattern.fullmatch(file.name):
            continue
        with contextlib.suppress(TrainerError, OSError):  # it stays, and no index names it
            header, _ = read_header(file)
            if SET_KEY in header.get("__metadata__", {}):
                file.unlink()


class WholeModel:
    """A model that is being written; its files have temporary names until `commit`. All methods block.

    If one raises `OSError`, call `abandon`; an earlier model at `path` is then unchanged.
    """

    def __init__(
        self,
        path: Path,
        layout: Layout,
        frozen: FrozenTensors,
        folder: Path,
        metadata: Mapping[str, str],
        max_shard_bytes: int = 0,
    ) -> None:
        """`folder` contains the files that `frozen` names. Raises `CheckpointError` if one of them is damaged.

        max_shard_bytes: largest file, without its header; 0: write a single file.
        """
        self.layout = layout
        self._starts = [placement.start for placement in layout.placements]
        self._variances = frozenset(frozen.variances)
        found = find_large(frozen, folder)
        self.missing = tuple(
            each.name
            for each in frozen.tensors
            if not (each.exchanged or each.name in frozen.small or each.name in found)
        )
        """Tensors whose values were found nowhere: the model is written without them."""
        missing = set(self.missing)
        stored = [each for each in frozen.tensors if each.name not in missing]
        self._places: dict[str, tuple[str, npt.DTypeLike]] = {
            each.exchanged: (each.name, float_dtype(each.dtype)) for each in stored if each.exchanged
        }
        """Name in the file, and dtype, of each exchanged tensor."""
        metadata = {**frozen.metadata, **metadata, "aliases": json.dumps(dict(frozen.aliases))}
        self._draft = ModelDraft(path, [entry_of(each) for each in stored], metadata, max_shard_bytes)
        try:
            for each in stored:
                if each.exchanged:
                    continue
                if each.name in frozen.small:
                    self._draft.write(each.name, 0, frozen.small[each.name])
                else:
                    for offset, part in file_parts(*found[each.name]):
                        self._draft.write(each.name, offset, part)
            self._draft.reserve()
        except BaseException:
            self.abandon()
            raise

    def put(self, start: int, values: Vector) -> None:
        """Write elements [start, start + len(values)) of the model buffer; padding is skipped."""
        stop = start + len(values)
        first = max(0, bisect.bisect_right(self._starts, start) - 1)
        for placement in self.layout.placements[first : bisect.bisect_left(self._starts, stop)]:
            low, high = max(start, placement.start), min(stop, placement.stop)
            place = self._places.get(placement.spec.name)
            if place is None or low >= high:
                continue
            name, dtype = place
            part = values[low - start : high - start]
            if placement.spec.name in self._variances:
                part = np.maximum(part, np.float32(0))
            with np.errstate(over="ignore"):  # beyond what fp16 holds: infinite, as in the model itself
                converted = np.ascontiguousarray(part.astype(dtype, copy=False))
            offset = converted.itemsize * (low - placement.start)
            self._draft.write(name, offset, converted.view(np.uint8).data)

    def commit(self) -> Path:
        """Put the model in its place; return the path of its file, or of the index of its files."""
        return self._draft.commit()

    def abandon(self) -> None:
        """Remove the temporary files. May be called at any time."""
        self._draft.abandon()
