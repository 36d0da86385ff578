"""Describe a whole model, and store and verify its frozen and constant tensors, which exchanges leave out.

The trainer writes these files, because only it knows the whole model; the daemon reads them without torch. They are
safetensors files, so that other tools can read them too. The description is in the metadata of the first:

    rest.safetensors          small buffers, from the same step as the trainer's part of the checkpoint
    frozen-PID-0.safetensors  frozen parameters and large buffers, written once
    frozen-PID-N.safetensors  those of them that have changed since; the latest file is valid

The trainer writes each `frozen-*` file once, to its folder beside the checkpoints, and each checkpoint gets a hard link
to it. So all checkpoints of one start of a script usually share the file, and any damage to it. `verify_frozen` and
`intact_frozen` check such files against the digests that checkpoints have recorded for them.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.manifest import (
    LIST_FILE,
    MANIFEST_FILE,
    MAX_MANIFEST_BYTES,
    decode_manifest,
    valid_extra_name,
)
from adpsgd_node.checkpoint.model_file import (
    DTYPES,
    StoredEntry,
    decode_header,
    encode_header,
    item_bytes,
    read_header,
    storable,
)
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.core.tensor import TensorSpec
from adpsgd_node.errors import CheckpointError, TrainerError

REST_FILE = "rest.safetensors"
MAX_REST_FILE_BYTES = 64 << 20
"""Largest `rest.safetensors` that is read: enough for the names of 100,000 tensors and 8 MB of small ones."""
FROZEN_PREFIX = "frozen-"
FROZEN_FILE = FROZEN_PREFIX + "{}-{}.safetensors"

LOCAL_FILE = "rest-{}.safetensors"
"""The trainer writes this file along with its part of a checkpoint, under the same number (see `extra_files`)."""

COPY_BYTES = 16 << 20
"""Bytes copied at once from a file of large tensors."""
_AGAIN = "restart the node that uses this folder: its training script then saves these parameters again"
"""What to do about a damaged file; the reader may be another node."""


@dataclass(frozen=True, slots=True)
class WholeTensor:
    """One tensor of the model file, in the order of `state_dict`."""

    name: str
    dtype: str
    """As torch calls it, e.g. `bfloat16`."""
    shape: tuple[int, ...]
    exchanged: str = ""
    """Its name in the model buffer; empty if it is not exchanged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenTensors:
    """All of a model file except the values of the exchanged tensors."""

    tensors: tuple[WholeTensor, ...]
    aliases: Mapping[str, str] = field(default_factory=dict)
    """Further names of tied tensors, each with the name under which the file stores the tensor."""
    variances: tuple[str, ...] = ()
    """Exchanged tensors whose values must not be negative."""
    files: tuple[str, ...] = ()
    """Files with the large tensors; if several files contain a tensor, the last one is valid."""
    small: Mapping[str, bytes] = field(default_factory=dict)
    """Values, contiguous and little-endian, by name."""
    counters: tuple[str, ...] = ()
    """Small tensors with one integer, which is set to the run's steps in the model that all nodes agree on."""
    metadata: Mapping[str, str] = field(default_factory=dict)
    """Further metadata of the model file, with which a library rebuilds quantized weights from their parts."""

    def with_run_steps(self, steps: int) -> FrozenTensors:
        """Return a copy whose counters hold the run's steps, for the model that all nodes agree on."""
        counted = {name: steps.to_bytes(len(self.small[name]), "little") for name in self.counters}
        return replace(self, small={**self.small, **counted})

    @classmethod
    def all_exchanged(cls, specs: Sequence[TensorSpec]) -> FrozenTensors:
        """Return the description of a model whose tensors are all exchanged."""
        return cls(tensors=tuple(WholeTensor(spec.name, spec.dtype, spec.shape, spec.name) for spec in specs))

    def encode(self) -> bytes:
        """Return the content of `rest.safetensors`."""
        whole = {
            "tensors": [[each.name, each.dtype, list(each.shape), each.exchanged] for each in self.tensors],
            "aliases": dict(self.aliases),
            "variances": list(self.variances),
            "files": list(self.files),
            "counters": list(self.counters),
            **({"metadata": dict(self.metadata)} if self.metadata else {}),
        }
        entries = [
            StoredEntry(each.name, each.dtype, each.shape, len(self.small[each.name]))
            for each in self.tensors
            if each.name in self.small
        ]
        header = encode_header(entries, {"format": "pt", "whole": json.dumps(whole, separators=(",", ":"))})
        return b"".join([header, *(self.small[entry.name] for entry in entries)])

    @classmethod
    def decode(cls, data: bytes) -> FrozenTensors:
        """Decode the content of `rest.safetensors`. Raises `CheckpointError` if it is invalid."""
        try:
            header, start = decode_header(data)
            whole = json.loads(header["__metadata__"]["whole"])
            small = {}
            for name, entry in header.items():
                if name != "__metadata__":
                    first, last = entry["data_offsets"]
                    if not 0 <= first <= last <= len(data) - start:
                        raise ValueError(name)
                    small[name] = data[start + first : start + last]
            return cls(
                tensors=tuple(_tensor(*row) for row in whole["tensors"]),
                aliases={str(name): str(first) for name, first in whole["aliases"].items()},
                variances=tuple(map(str, whole["variances"])),
                files=tuple(_file(name) for name in whole["files"]),
                small=small,
                counters=tuple(name for name in whole.get("counters", ()) if name in small),
                metadata={key: str(value) for key, value in whole.get("metadata", {}).items()},
            )
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            raise CheckpointError(f"{REST_FILE} is incomplete or damaged") from None


def _tensor(name: Any, dtype: Any, shape: Any, exchanged: Any) -> WholeTensor:
    if not storable(dtype) or not all(type(side) is int and side >= 0 for side in shape):
        raise ValueError(name)
    return WholeTensor(str(name), dtype, tuple(shape), str(exchanged))


def _file(name: Any) -> str:
    if not str(name).startswith(FROZEN_PREFIX) or not valid_extra_name(name):
        raise ValueError(name)
    return str(name)


def values_of(frozen: FrozenTensors, folder: Path, names: Sequence[str], skip: int = 0) -> Iterator[bytes]:
    """Return the bytes of these tensors but the first `skip`. Raises `CheckpointError` at once if one is missing."""
    found = find_large(frozen, folder)
    if missing := [name for name in names if name not in frozen.small and name not in found]:
        raise CheckpointError(f"its training script has not saved the tensor {missing[0]!r} yet")

    def read(skip: int) -> Iterator[bytes]:
        for name in names:
            if name in frozen.small:
                yield frozen.small[name][skip:]
                skip = max(0, skip - len(frozen.small[name]))
            else:
                path, first, last = found[name]
                yield from (part for _, part in file_parts(path, first + skip, last))
                skip = max(0, skip - (last - first))

    return read(skip)


def entry_of(tensor: WholeTensor) -> StoredEntry:
    """Return the entry of one tensor in a model file's header."""
    size_bytes = item_bytes(tensor.dtype) * math.prod(tensor.shape)
    return StoredEntry(tensor.name, tensor.dtype, tensor.shape, size_bytes)


def find_large(frozen: FrozenTensors, folder: Path) -> dict[str, tuple[Path, int, int]]:
    """Return file, first byte and end of each large tensor, by name. Files that do not exist are skipped."""
    wanted = {each.name: entry_of(each) for each in frozen.tensors if not each.exchanged}
    found: dict[str, tuple[Path, int, int]] = {}
    for path in (folder / name for name in reversed(frozen.files)):
        if not path.exists():
            continue
        try:
            header, start = read_header(path)
        except TrainerError as error:
            why = error.__cause__ or "the file is incomplete"
            raise CheckpointError(f"cannot read the frozen parameters in {path}: {why}; {_AGAIN}") from None
        for name, entry in header.items():
            if name in wanted and name not in found:
                found[name] = (path, *_span(path, entry, start, wanted[name]))
    return found


def _span(path: Path, entry: Any, start: int, wanted: StoredEntry) -> tuple[int, int]:
    """Return first byte and end of a tensor in its file. Raises `CheckpointError` if it has another size or dtype."""
    match entry:
        case {"data_offsets": [int(first), int(last)], "dtype": str(code)} if first >= 0:
            if (dtype := DTYPES.get(code, code)) != wanted.dtype:
                raise CheckpointError(
                    f"the frozen parameter {wanted.name!r} is {dtype} in {path}, and {wanted.dtype} in the model; "
                    f"{_AGAIN}"
                )
            if last - first == wanted.size_bytes:
                return start + first, start + last
    raise CheckpointError(
        f"the frozen parameter {wanted.name!r} has another size in {path} than in the model; {_AGAIN}"
    )


def file_parts(path: Path, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    """Yield a range of a file in pieces, each with its offset from `first`."""
    with path.open("rb") as file:
        file.seek(first)
        for at in range(first, last, COPY_BYTES):
            part = file.read(min(COPY_BYTES, last - at))
            if len(part) != min(COPY_BYTES, last - at):
                raise CheckpointError(f"{path}, which has frozen parameters, is incomplete; {_AGAIN}")
            yield at - first, part


def verify_frozen(paths: Iterable[Path]) -> None:
    """Raise `CheckpointError` naming the first damaged file. A file that no checkpoint lists yet cannot be checked."""
    for path in paths:
        if damage := _damage(path, _checkpoints_beside(path)):
            raise CheckpointError(f"{damage}; restart this node, so that its script saves the frozen parameters again")


def intact_frozen(paths: Sequence[Path]) -> tuple[list[Path], str]:
    """Return the files to load instead of `paths`, which are in one folder, and what is damaged; empty: nothing.

    If a file is damaged, the files of the newest checkpoint of the same run and model that are all intact take the
    place of `paths`. Without such a checkpoint, only the damaged files are left out.
    """
    checkpoints = _checkpoints_beside(paths[0]) if paths else []
    damaged = {path: damage for path in paths if (damage := _damage(path, checkpoints))}
    if not damaged:
        return list(paths), ""
    first, why = next(iter(damaged.items()))
    own = next(checkpoint.manifest for checkpoint in checkpoints if _shares(checkpoint, first))
    for checkpoint in checkpoints:
        same_model = (checkpoint.manifest.run_id, checkpoint.manifest.schema) == (own.run_id, own.schema)
        if not same_model or any(_shares(checkpoint, path) for path in damaged):
            continue
        files = _files_of(checkpoint)
        if files and all(path.exists() and not _damage(path, [checkpoint]) for path in files):
            return files, why
    return [path for path in paths if path not in damaged], why


def _checkpoints_beside(path: Path) -> list[Checkpoint]:
    """Return the checkpoints beside the folder of a file, the newest first, without those that cannot be read."""
    found = []
    for folder in Store(path.parent.parent, keep=0).paths():
        with contextlib.suppress(OSError, CheckpointError):  # the daemon has reported it, or has just removed it
            manifest = decode_manifest(disk.read_small(folder / MANIFEST_FILE, MAX_MANIFEST_BYTES))
            found.append(Checkpoint(folder, manifest))
    return found


def _shares(checkpoint: Checkpoint, path: Path) -> bool:
    """Return whether a checkpoint has this very file. The name alone does not tell, as process ids repeat."""
    try:
        return (checkpoint.path / path.name).samefile(path)
    except OSError:
        return False


def _damage(path: Path, checkpoints: Iterable[Checkpoint]) -> str:
    """Return what is wrong with a file; empty if it has its recorded digest, or no checkpoint has recorded one."""
    for checkpoint in checkpoints:
        listed = None
        with contextlib.suppress(CheckpointError):  # another checkpoint may have an intact list
            listed = next((file for file in checkpoint.extra_files() if file.name == path.name), None)
        if listed is None or not _shares(checkpoint, path):
            continue
        try:
            found = disk.digest_of(path)
        except OSError as error:
            return f"{path} cannot be read: {error.strerror or error}"
        return "" if found == listed else f"{path} is damaged: its SHA-256 differs from the one in {LIST_FILE}"
    return ""


def _files_of(checkpoint: Checkpoint) -> list[Path]:
    """Return the files with a checkpoint's frozen tensors; none if it does not say which these are."""
    try:
        rest = checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
    except CheckpointError:
        return []
    return [] if rest is None else [checkpoint.path / name for name in rest.files]
