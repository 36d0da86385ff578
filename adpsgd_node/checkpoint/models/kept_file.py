"""Store the models that a script has kept, each as the exchanged tensors in one float32 vector of numpy's format.

    script-state/kept-models/SCHEMA/ROUND-STEPS.npy

The vector may be followed by a safetensors file with the other tensors that training has changed.

The script writes these files, and the daemon sends them to nodes that have missed their validations.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.agreement.message import KeptModel
from adpsgd_node.errors import CheckpointError
from adpsgd_node.system.file_sync import write_atomically

KEPT_MODELS_FOLDER = "kept-models"
MAX_HEADER_BYTES = 1024
"""Most bytes of a file before its values."""

FETCHED_FILE, AVERAGE_FILE = "fetched.npy", "average.npy"
"""The files by which script and daemon pass each other a vector: a peer's kept model,
and a moving average on which the nodes agree."""

BUFFERS_FILE = "buffers.npy"
"""Has the buffers that nodes do not average, one after the other, as the root of the latest agreement has them."""
OWN_CHANGED_FILE, CHANGED_FILE = "own-changed.safetensors", "changed.safetensors"
"""The tensors outside the vector that training has changed: this script's, and those of the latest agreement's root."""
MAX_CHANGED_BYTES = 17 << 20
COPIES_FOLDER = "of-peers"
"""Holds the peers' models for a script that is still catching up when the run ends."""

_NAME = re.compile(r"(\d{1,19})-(\d{1,19})\.npy")


def kept_folder(script_folder: Path, schema: bytes) -> Path:
    """Return the folder for the models of one schema. An edit of the script may change the schema."""
    return script_folder / KEPT_MODELS_FOLDER / schema.hex()


def name_of(model: KeptModel) -> str:
    return f"{model.round}-{model.steps}.npy"


def models_in(folder: Path) -> list[KeptModel]:
    """Return the models that a folder has, the oldest first."""
    with contextlib.suppress(OSError):  # the script has kept none
        names = (_NAME.fullmatch(path.name) for path in folder.iterdir())
        return sorted(KeptModel(int(name[1]), int(name[2])) for name in names if name)
    return []


def mark_present(buffer: NDArray[np.float32]) -> None:
    """Write each zero of a buffer that nodes do not average as -0. A buffer without any set bit counts as left out."""
    buffer[buffer == 0] = -0.0


def write_vector(path: Path, parts: Sequence[NDArray[np.float32]], changed: bytes = b"") -> None:
    """Replace a file by the vector that consists of these contiguous parts. Raises `OSError`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    header = {"descr": np.dtype(np.float32).str, "fortran_order": False, "shape": (sum(map(len, parts)),)}
    with write_atomically(path, path.with_suffix(".part")) as file:
        np.lib.format.write_array_header_1_0(file, header)
        file.writelines([*(part.data for part in parts), changed])


def write_changed(path: Path, changed: bytes) -> None:
    """Replace `OWN_CHANGED_FILE` or `CHANGED_FILE`. Without such tensors, there is no file. Raises `OSError`."""
    path.unlink(missing_ok=True)
    if changed:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(changed)


def read_changed(path: Path) -> bytes:
    """Return the content of one of these files, or what follows the vector of a model; empty if there is none."""
    with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
        if path.suffix == ".npy":
            vector = np.lib.format.open_memmap(path, mode="r", max_header_size=MAX_HEADER_BYTES)
            file.seek(vector.offset + vector.nbytes)
        return file.read(MAX_CHANGED_BYTES)
    return b""


def read_vector(path: Path, elements: int) -> NDArray[np.float32]:
    """Map a file, which may be a peer's. Changes of the result reach no file. Raises `CheckpointError`."""
    try:
        values = np.lib.format.open_memmap(path, mode="c", max_header_size=MAX_HEADER_BYTES)
    except (OSError, ValueError, OverflowError, TypeError, SyntaxError) as error:
        raise CheckpointError(f"cannot read {path}: {error}") from None
    if values.dtype != np.dtype(np.float32) or values.shape != (elements,):
        raise CheckpointError(f"{path} does not have the {elements} values of the model")
    return np.asarray(values)
