"""Write the view of a model buffer as a safetensors file while training goes on, and read such a file back into `live`.

The file is written in parts, which may come from different steps of the trainer, as in an exchange. All values are
fp32: the master weights and the float buffers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.model_file import StoredEntry, encode_header, read_header
from adpsgd_node.errors import CheckpointError, TrainerError
from adpsgd_node.model_buffer import Layout, ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES

DTYPE = "float32"
CODE = "F32"


def model_header(layout: Layout, metadata: Mapping[str, str]) -> bytes:
    """Return the bytes of the file before its tensors."""
    entries = (
        StoredEntry(p.spec.name, DTYPE, p.spec.shape, ELEMENT_BYTES * (p.stop - p.start)) for p in layout.placements
    )
    return encode_header(entries, metadata)


def model_parts(model_buffer: ModelBuffer) -> Iterator[list[memoryview]]:
    """Yield the tensors' bytes of the view, chunk by chunk. Each part is valid until the next one is requested.

    Iterate in the daemon's own thread: nothing else may write to `received` while a chunk is read. Raises
    `CheckpointError` when a chunk contains NaN or infinity, because no node could resume from such a model.
    """
    layout = model_buffer.layout
    buffer = np.empty(max(stop - start for start, stop in layout.chunks), np.float32)
    for chunk, ranges in enumerate(_ranges(layout)):
        start, stop = layout.chunks[chunk]
        part = buffer[: stop - start]
        view = model_buffer.read_view(chunk, part)
        if view.ctypes.data != part.ctypes.data:
            np.copyto(part, view)
        if not np.isfinite(part).all():
            raise CheckpointError(
                f"this node's parameters contain NaN or infinity (in {_non_finite(layout, chunk, part)}), so this "
                "node's model is not saved; earlier checkpoints are kept and can be used"
            )
        yield [part[first - start : last - start].data.cast("B") for first, last in ranges]


def load_model(path: Path, layout: Layout, live: Vector) -> None:
    """Read a file written with `model_parts` into `live`; the padding is not changed. Raises `CheckpointError`."""
    try:
        header, at = read_header(path)
        with path.open("rb") as file:
            for placement in layout.placements:
                name, size_bytes = placement.spec.name, ELEMENT_BYTES * (placement.stop - placement.start)
                entry = header.get(name)
                if not isinstance(entry, dict) or not _fits(entry, placement.spec.shape, size_bytes):
                    raise CheckpointError(
                        f"{path} does not fit the training script's model: "
                        f"tensor {name!r} is missing, or has another shape or dtype"
                    )
                if not size_bytes:
                    continue
                file.seek(at + entry["data_offsets"][0])
                if file.readinto(live[placement.start : placement.stop].data.cast("B")) != size_bytes:
                    raise CheckpointError(f"{path} is incomplete: it ends within tensor {name!r}")
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror or error}") from None
    except TrainerError:
        raise CheckpointError(f"{path} is damaged: it is not a safetensors file") from None


def _fits(entry: dict[str, object], shape: tuple[int, ...], size_bytes: int) -> bool:
    """Return whether a tensor's entry in a file has this shape and size, and is fp32."""
    if entry.get("dtype") != CODE or entry.get("shape") != list(shape):
        return False
    match entry.get("data_offsets"):
        case [int(first), int(last)]:
            return first >= 0 and last - first == size_bytes
    return False


def _non_finite(layout: Layout, chunk: int, values: Vector) -> str:
    """Return the name of the first tensor whose part in this chunk contains NaN or infinity."""
    for part in layout.parts()[chunk]:
        if not np.isfinite(values[part.at : part.at + part.last - part.first]).all():
            return layout.placements[part.ordinal].spec.name
    return "the padding between tensors"


def _ranges(layout: Layout) -> Iterator[list[tuple[int, int]]]:
    """Yield, for each chunk, the element ranges that belong to tensors, without the padding between them."""
    for (start, _), parts in zip(layout.chunks, layout.parts(), strict=True):
        ranges: list[tuple[int, int]] = []
        for part in parts:
            first, last = start + part.at, start + part.at + part.last - part.first
            if ranges and ranges[-1][1] == first:
                ranges[-1] = (ranges[-1][0], last)
            else:
                ranges.append((first, last))
        yield ranges
