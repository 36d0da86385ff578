"""Read and write the metadata of `best.safetensors`, and write its model as the result of a run."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.model_file import DTYPES, FLOATS, StoredEntry, item_bytes, read_header, read_metadata
from adpsgd_node.checkpoint.models.frozen_file import WholeTensor
from adpsgd_node.checkpoint.models.model_checksum import verify_model_file
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.core.run.best import MAX_KEY, Best
from adpsgd_node.core.tensor import QUANT_STATE
from adpsgd_node.errors import CheckpointError, TrainerError
from adpsgd_node.ids import valid_name

BEST_FILE = "best.safetensors"
"""In the output folder, next to the run's final model."""
PEER_BEST_FILE = "best-of-peer.safetensors"
"""The best model of a node that has left. It needs its own file, as the script may replace `BEST_FILE` at any time."""
EVALUATED_BY = "evaluated_by"
"""The key in the metadata of such a copy that names the node which has made the evaluation."""
COPIED_BYTES = 1 << 20
"""Bytes copied at once."""


def describe_best(run: str, node: str, score: float, samples: int, key: int) -> dict[str, str]:
    """Return the metadata of `best.safetensors`."""
    return {"format": "pt", "run": run, "node": node, "samples": str(samples), "score": repr(score), "key": str(key)}


def read_best(path: Path, run: str) -> Best | None:
    """Return the evaluation whose model a file holds; None if there is no such file, or it belongs to another run."""
    try:
        found = read_metadata(path)
        best = Best(float(found["score"]), int(found["samples"]), found["node"], int(found["key"]))
    except (TrainerError, KeyError, ValueError):  # unreadable: the next evaluation replaces it
        return None
    sound = math.isfinite(best.score) and best.samples >= 0 and valid_name(best.node) and 0 < best.key <= MAX_KEY
    return best if sound and found.get("run") == run else None


def evaluator_of(path: Path) -> str:
    """Return the node whose script has saved the model in a file; empty if the file cannot be read."""
    try:
        found = read_metadata(path)
    except TrainerError:
        return ""
    return found.get(EVALUATED_BY) or found.get("node", "")


def why_unfit(path: Path, tensors: Sequence[WholeTensor]) -> str:
    """Return why a peer's file is no model with these tensors; empty if it is one. Raises `OSError`.

    Tensors that are not exchanged may be infinite, as masks are.
    """
    try:
        header, at = read_header(path)
        header.pop("__metadata__", None)
        if other := header.keys() ^ {tensor.name for tensor in tensors}:
            return f"only one of the two models has {min(other)[:100]!r}"
        start = at
        with path.open("rb") as file:
            file.seek(start)
            for tensor in sorted(tensors, key=lambda tensor: header[tensor.name]["data_offsets"]):
                entry = header[tensor.name]
                shape = [max(0, *entry["shape"])] if QUANT_STATE in tensor.name else [*tensor.shape]
                end = at + math.prod(shape) * item_bytes(DTYPES[entry["dtype"]])
                if repr([entry["shape"], entry["data_offsets"]]) != repr([shape, [at - start, end - start]]):
                    return f"{tensor.name} has another shape"
                for first in range(at, end, COPIED_BYTES):
                    part = file.read(min(COPIED_BYTES, end - first))
                    values = np.frombuffer(part, FLOATS.get(entry["dtype"], np.uint8))
                    if np.isnan(values).any() or (tensor.exchanged and np.isinf(values).any()):
                        return f"{tensor.name} is not finite"
                at = end
        verify_model_file(path)
        return ""
    except (TrainerError, KeyError, TypeError, ValueError, RecursionError):
        return "its file is damaged"


def copy_best(best: Path, path: Path, metadata: Mapping[str, str], max_shard_bytes: int = 0) -> Path:
    """Copy the tensors of `best` to a new model with this metadata; return the path to open.

    Raises `OSError`, or `CheckpointError`.
    """
    try:
        header, start = read_header(best)
        earlier = header.pop("__metadata__", {})
        tensors = sorted(header.items(), key=lambda item: item[1]["data_offsets"])
        entries = [
            StoredEntry(
                name, DTYPES[each["dtype"]], tuple(each["shape"]), each["data_offsets"][1] - each["data_offsets"][0]
            )
            for name, each in tensors
        ]
        of_torchao = {key: value for key, value in earlier.items() if "." in key or key == "tensor_names"}
        metadata = {**of_torchao, **metadata, "aliases": earlier.get("aliases", "{}")}
        return write_tensors(path, entries, _read_from(best, start), metadata, max_shard_bytes)
    except TrainerError as error:
        if isinstance(error.__cause__, OSError):
            raise error.__cause__ from None
        raise CheckpointError(str(error)) from None


def _read_from(path: Path, start: int) -> Iterator[memoryview]:
    """Yield a file's content from the offset `start` on."""
    with path.open("rb") as file:
        file.seek(start)
        while part := file.read(COPIED_BYTES):
            yield memoryview(part)
