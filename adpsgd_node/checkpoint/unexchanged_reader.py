"""Read the tensors that a trainer saved but does not exchange, from an `UnexchangedTensors` or from the files that it
names."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint.model_file import StoredEntry, item_bytes, read_header
from adpsgd_node.checkpoint.unexchanged_file import UnexchangedTensors, WholeTensor
from adpsgd_node.errors import CheckpointError, TrainerError

COPY_BYTES = 16 << 20
"""Bytes copied at once from a file of large tensors."""
_AGAIN = "restart the node that uses this folder: its training script then saves these parameters again"
"""What to do about a damaged file; the reader may be another node."""


def values_of(unexchanged: UnexchangedTensors, folder: Path, names: Sequence[str], skip: int = 0) -> Iterator[bytes]:
    """Return the bytes of these tensors but the first `skip`. Raises `CheckpointError` at once if one is missing."""
    found = find_large(unexchanged, folder)
    if missing := [name for name in names if name not in unexchanged.small and name not in found]:
        raise CheckpointError(f"its training script has not saved the tensor {missing[0]!r} yet")

    def read(skip: int) -> Iterator[bytes]:
        for name in names:
            if name in unexchanged.small:
                yield unexchanged.small[name][skip:]
                skip = max(0, skip - len(unexchanged.small[name]))
            else:
                path, first, last = found[name]
                yield from (part for _, part in file_parts(path, first + skip, last))
                skip = max(0, skip - (last - first))

    return read(skip)


def entry_of(tensor: WholeTensor) -> StoredEntry:
    """Return the entry of one tensor in a model file's header."""
    size_bytes = item_bytes(tensor.dtype) * math.prod(tensor.shape)
    return StoredEntry(tensor.name, tensor.dtype, tensor.shape, size_bytes)


def find_large(unexchanged: UnexchangedTensors, folder: Path) -> dict[str, tuple[Path, int, int]]:
    """Return file, first byte and end of each large tensor, by name. Files that do not exist are skipped."""
    wanted = {each.name: entry_of(each).size_bytes for each in unexchanged.tensors if not each.exchanged}
    found: dict[str, tuple[Path, int, int]] = {}
    for path in (folder / name for name in unexchanged.files):
        if not path.exists():
            continue
        try:
            header, start = read_header(path)
        except TrainerError as error:
            raise CheckpointError(f"cannot read the frozen parameters in {path}: {error.__cause__}; {_AGAIN}") from None
        for name, entry in header.items():
            if name in wanted:
                found[name] = (path, *_span(path, name, entry, start, wanted[name]))
    return found


def _span(path: Path, name: str, entry: Any, start: int, size_bytes: int) -> tuple[int, int]:
    """Return first byte and end of a tensor in its file. Raises `CheckpointError` if it has not the expected size."""
    match entry:
        case {"data_offsets": [int(first), int(last)]} if first >= 0 and last - first == size_bytes:
            return start + first, start + last
    raise CheckpointError(f"the frozen parameter {name!r} has another size in {path} than in the model; {_AGAIN}")


def file_parts(path: Path, first: int, last: int) -> Iterator[tuple[int, bytes]]:
    """Yield a range of a file in pieces, each with its offset from `first`."""
    with path.open("rb") as file:
        file.seek(first)
        for at in range(first, last, COPY_BYTES):
            part = file.read(min(COPY_BYTES, last - at))
            if len(part) != min(COPY_BYTES, last - at):
                raise CheckpointError(f"{path}, which has frozen parameters, is incomplete; {_AGAIN}")
            yield at - first, part
