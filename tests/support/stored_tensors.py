"""Write a model file from tensors that a test has as bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from adpsgd_node.checkpoint.model_file import StoredEntry
from adpsgd_node.checkpoint.models.model_draft import write_tensors


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """One tensor as bytes, contiguous and little-endian."""

    name: str
    dtype: str
    """As torch and numpy call it, e.g. `bfloat16`."""
    shape: tuple[int, ...]
    data: npt.NDArray[np.uint8]


def write_model(path: Path, tensors: Sequence[StoredTensor], metadata: Mapping[str, str]) -> None:
    """Write a model file as the product does. Raises `TrainerError`."""
    entries = [StoredEntry(tensor.name, tensor.dtype, tensor.shape, tensor.data.nbytes) for tensor in tensors]
    write_tensors(path, entries, (memoryview(tensor.data.tobytes()) for tensor in tensors), metadata)
