"""Encode the header of a safetensors file, and read such a file, with tensors of any dtype, without torch.

The format is short and fixed: a little-endian uint64 header length, a JSON header, then the raw tensors. Writing it
in `model_draft` streams the tensors straight from their memory and does not depend on what a version of the
library accepts.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ml_dtypes
import numpy as np
import numpy.typing as npt

from adpsgd_node.errors import TrainerError
from adpsgd_node.ids import RELEASE

if TYPE_CHECKING:  # commands that only read a model do not load protobuf
    from adpsgd_node.wire.trainer import Agreed

MAX_HEADER_BYTES = 100_000_000
"""Longest JSON header that is read (the limit of the safetensors library)."""
CHECKSUM_KEY = "crc32"
"""Key of a file's checksum in its metadata; see `model_checksum`."""

_LENGTH = struct.Struct("<Q")
_ALIGNMENT = 8
"""The first tensor starts at a multiple of this many bytes."""

_CODES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "complex64": "C64",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
}

DTYPES = {code: dtype for dtype, code in _CODES.items()}
"""The names of these codes in torch and numpy."""

_ITEM_BYTES = {"BF16": 2, "F8_E4M3": 1, "F8_E5M2": 1, "C64": 8, "BOOL": 1}
"""Bytes per element, for codes whose number is not the size in bits."""

FLOATS: dict[str, npt.DTypeLike] = {
    "F64": np.float64,
    "F32": np.float32,
    "F16": np.float16,
    "BF16": ml_dtypes.bfloat16,
}
"""Codes of the floating-point dtypes that nodes exchange, with their numpy dtypes."""


@dataclass(frozen=True, slots=True)
class StoredEntry:
    """The header's entry for one tensor. The tensors are stored in the order of their entries."""

    name: str
    dtype: str
    """As torch and numpy call it, e.g. `bfloat16`."""
    shape: tuple[int, ...]
    size_bytes: int


def storable(dtype: str) -> bool:
    """Return whether tensors of this dtype can be written."""
    return dtype in _CODES


def float_dtype(dtype: str) -> npt.DTypeLike:
    """Return the numpy dtype of an exchanged tensor."""
    return FLOATS[_CODES[dtype]]


def item_bytes(dtype: str) -> int:
    """Return the size of one element of a dtype that can be written."""
    code = _CODES[dtype]
    return _ITEM_BYTES.get(code) or int(code[1:]) // 8


def model_metadata(run: str, schema: bytes, node: str, steps: int, samples: int, **more: str) -> dict[str, str]:
    """Return the metadata of a run's model, in a checkpoint, an export or at its end: run, node and progress."""
    return {
        "format": "pt",  # other tools require it to load the file with torch
        "run": run,
        "schema": schema.hex(),
        "node": node,
        "steps": str(steps),
        "samples": str(samples),
        **more,
        "version": RELEASE,
    }


def final_model_metadata(run: str, schema: bytes, node: str, agreed: Agreed) -> dict[str, str]:
    """Return the metadata of the model on which a run's nodes agreed."""
    distance = f"{agreed.consensus_distance:.6g}"
    return model_metadata(run, schema, node, agreed.steps_total, agreed.samples_total, consensus_distance=distance)


def read_metadata(path: Path) -> dict[str, str]:
    """Return the metadata of a model file: run, schema, node, steps, ... Raises `TrainerError`."""
    header, _ = read_header(path)
    # The checksum describes the file, and would be wrong in another file with this model.
    return {key: value for key, value in header.get("__metadata__", {}).items() if key != CHECKSUM_KEY}


def read_tensors(path: Path) -> dict[str, npt.NDArray[np.float32]]:
    """Return all floating-point tensors as fp32, to compare models. Integer tensors may differ between nodes."""
    return dict(float_tensors(path))


def float_tensors(path: Path) -> Iterator[tuple[str, npt.NDArray[np.float32]]]:
    """Yield name and fp32 values of each floating-point tensor, in the order of the header. Raises `TrainerError`."""
    header, start = read_header(path)
    with path.open("rb") as file:  # not mapped: some network file systems cannot do that
        for name, entry in header.items():
            if name == "__metadata__" or entry["dtype"] not in FLOATS:
                continue
            first, last = entry["data_offsets"]
            file.seek(start + first)
            stored = np.frombuffer(file.read(last - first), FLOATS[entry["dtype"]])
            yield name, stored.astype(np.float32).reshape(entry["shape"])


def encode_header(entries: Iterable[StoredEntry], metadata: Mapping[str, str]) -> bytes:
    """Return the bytes before the tensors: the length and the JSON header."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    at = 0
    for entry in entries:
        header[entry.name] = {
            "dtype": _CODES[entry.dtype],
            "shape": list(entry.shape),
            "data_offsets": [at, at + entry.size_bytes],
        }
        at += entry.size_bytes
    encoded = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    encoded += b" " * (-len(encoded) % _ALIGNMENT)
    return _LENGTH.pack(len(encoded)) + encoded


def read_header(path: Path) -> tuple[dict[str, Any], int]:
    """Return the JSON header, and the offset at which the tensors start.

    Raises `TrainerError`, also if the file is shorter or longer than its header says.
    """
    try:
        with path.open("rb") as file:
            prefix = file.read(_LENGTH.size)
            length = _header_length(prefix)
            encoded = file.read(length) if length <= MAX_HEADER_BYTES else b""
            size_bytes = os.fstat(file.fileno()).st_size - _LENGTH.size - length
        header = _parse_header(encoded)
        _check_size(path, header, size_bytes)
    except OSError as error:
        raise TrainerError(f"cannot read the model {path}: {error.strerror or error}") from error
    except ValueError as error:
        raise TrainerError(
            f"{path} is damaged, or not a safetensors file. If you copied the file, copy the file again"
        ) from error
    return header, _LENGTH.size + length


def _check_size(path: Path, header: Mapping[str, Any], size_bytes: int) -> None:
    """Check that the tensors end where the file does. Raises `TrainerError` if it is cut, else `ValueError`."""
    end = 0
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        match entry:
            case {"data_offsets": [int(first), int(last)]} if 0 <= first <= last:
                end = max(end, last)
            case _:
                raise ValueError(f"{name!r} has no place in the file")
        if end > size_bytes:
            raise TrainerError(
                f"{path} is incomplete: it ends within tensor {name!r}. If you copied the file, copy the file again"
            )
    if end != size_bytes:
        raise ValueError("the file does not end with its last tensor")


def decode_header(data: bytes) -> tuple[dict[str, Any], int]:
    """Return the same as `read_header`, from the content of a file. Raises `ValueError`."""
    start = _LENGTH.size + _header_length(data[: _LENGTH.size])
    if start > len(data):
        raise ValueError("the file ends within its header")
    return _parse_header(data[_LENGTH.size : start]), start


def _parse_header(encoded: bytes) -> dict[str, Any]:
    """Raises `ValueError`."""
    try:
        header = json.loads(encoded)
    except RecursionError:
        header = None
    metadata = header.get("__metadata__", {}) if isinstance(header, dict) else None
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        raise ValueError("the header is not a JSON object with texts as its metadata")
    return dict(header)


def _header_length(prefix: bytes) -> int:
    """Return the length of the JSON header; more than is allowed if the file is too short to state it."""
    return int(_LENGTH.unpack(prefix)[0]) if len(prefix) == _LENGTH.size else MAX_HEADER_BYTES + 1
