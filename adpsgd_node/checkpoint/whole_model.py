"""Write the whole model without torch: the same file, byte for byte, as the trainer writes at the end of a run.

The exchanged tensors come from a model buffer or a checkpoint as fp32, in pieces and in any order; each is converted to its
own dtype. The other tensors come from the files that the trainer has saved for this purpose (`frozen_file`).
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from adpsgd_node.checkpoint.frozen_file import FrozenTensors, entry_of, file_parts, find_large
from adpsgd_node.checkpoint.model_draft import ModelDraft
from adpsgd_node.checkpoint.model_file import float_dtype
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.base import Vector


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
        stored = [each for each in frozen.tensors if each.name not in self.missing]
        self._places: dict[str, tuple[str, npt.DTypeLike]] = {
            each.exchanged: (each.name, float_dtype(each.dtype)) for each in stored if each.exchanged
        }
        """Name in the file, and dtype, of each exchanged tensor."""
        metadata = {**metadata, "aliases": json.dumps(dict(frozen.aliases))}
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
        for placement in self.layout.placements[first:]:
            if placement.start >= stop:
                break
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
