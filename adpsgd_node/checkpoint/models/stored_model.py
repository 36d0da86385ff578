"""Name and read the files of a run's result: a model in one file, or in several with an index.

A model is divided among several files as Transformers and Accelerate do it:

    model-00001-of-00002.safetensors
    model-00002-of-00002.safetensors
    model.safetensors.index.json        says which file has which tensor

In both forms, the model is named by the path that it would have as a single file, here `model.safetensors`. The
functions that read a model also accept the path of the index. If both exist, the single file is the model, as it is for
`from_pretrained`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from adpsgd_node.checkpoint import model_file
from adpsgd_node.checkpoint.model_file import MAX_HEADER_BYTES, StoredEntry, read_header
from adpsgd_node.errors import TrainerError

_AGAIN = (
    "If you copied the model, copy all its files again, from one folder. If not, start the node of this folder again: "
    "it writes the model from its newest checkpoint"
)

INDEX_SUFFIX = ".index.json"
SET_KEY = "shards"
"""Key of a random value in the metadata of all files of a model that this package writes."""
PRETRAINED_FILES = ("config.json", "generation_config.json", "adapter_config.json", "adapter_model.safetensors")
"""What `from_pretrained` needs beside the final model, depending on the kind of model."""


def written_path(path: Path) -> Path | None:
    """Return the file that programs open to load a model: the single file, or the index; None: there is no model."""
    return next((each for each in (path, index_path(path)) if each.exists()), None)


def files_of(path: Path) -> list[Path]:
    """Return the files that have a model's tensors. Raises `TrainerError` if one is missing, or of another model."""
    found = written_path(path) or path
    return _shards(found, read_index(found)) if is_index(found) else [found]


def read_metadata(path: Path) -> dict[str, str]:
    """Return a model's metadata: run, schema, node, steps, ... Raises `TrainerError`, as `files_of` does."""
    found = written_path(path) or path
    if not is_index(found):
        return model_file.read_metadata(found)
    index = read_index(found)
    _shards(found, index)
    return dict(index.metadata)


def read_tensors(path: Path) -> dict[str, npt.NDArray[np.float32]]:
    """Return all floating-point tensors as fp32, to compare models. Raises `TrainerError`."""
    return {name: value for file in files_of(path) for name, value in model_file.read_tensors(file).items()}


def path_without_overwrite(path: Path, samples: int) -> Path:
    """Return `path`, or another name next to it if the model there was trained on more samples than this one."""
    try:
        there = int(read_metadata(path).get("samples", 0))
    except (TrainerError, ValueError):  # there is no model, or an unreadable one
        return path
    return path if samples >= there else path.with_name(f"{path.stem}-{samples}-samples{path.suffix}")


def _shards(path: Path, index: ShardIndex) -> list[Path]:
    """Return the files that an index names. Raises `TrainerError` if one is missing, or of another model."""
    tensors: dict[str, set[str]] = {}
    for name, file in index.files.items():
        tensors.setdefault(file, set()).add(name)
    for name, expected in tensors.items():
        shard = path.with_name(name)
        if not shard.exists():
            raise TrainerError(f"{shard} is missing: {path.name} names it as a part of the model. {_AGAIN}")
        header, _ = read_header(shard)
        own = header.get("__metadata__", {}).get(SET_KEY)
        if own != index.metadata.get(SET_KEY) or not expected <= header.keys():
            raise TrainerError(f"{shard} is a part of another model than {path.name}. {_AGAIN}")
    return [path.with_name(name) for name in sorted(tensors)]


@dataclass(frozen=True, slots=True)
class ShardIndex:
    """The index of a model in several files."""

    metadata: Mapping[str, str]
    """The same as in a single file, with `SET_KEY`."""
    files: Mapping[str, str]
    """The name of the file that has a tensor, by the tensor's name."""

    def encode(self, size_bytes: int) -> bytes:
        """Return the content of the index file. size_bytes: of all tensors."""
        content = {"metadata": {"total_size": size_bytes, **self.metadata}, "weight_map": dict(self.files)}
        return json.dumps(content, indent=2, ensure_ascii=False).encode() + b"\n"


def split(entries: Sequence[StoredEntry], max_shard_bytes: int) -> list[list[StoredEntry]]:
    """Divide tensors among files of at most `max_shard_bytes`, without their headers; 0: one file.

    Gives the same files as `huggingface_hub.split_torch_state_dict_into_shards`: a larger tensor has a file of its own,
    which comes before the one that was being filled.
    """
    if not max_shard_bytes:
        return [list(entries)]
    shards: list[list[StoredEntry]] = []
    current: list[StoredEntry] = []
    size_bytes = 0
    for entry in entries:
        if entry.size_bytes > max_shard_bytes:
            shards.append([entry])
            continue
        if size_bytes + entry.size_bytes > max_shard_bytes:
            shards.append(current)
            current, size_bytes = [], 0
        current.append(entry)
        size_bytes += entry.size_bytes
    return [*shards, current] if current or not shards else shards


def shard_names(path: Path, count: int, infix: str = "") -> list[str]:
    """Return the names of a model's files; `infix` makes them differ from the usual ones."""
    stem = f"{path.stem}-{infix}" if infix else path.stem
    return [f"{stem}-{number:05}-of-{count:05}{path.suffix}" for number in range(1, count + 1)]


def shard_pattern(path: Path) -> re.Pattern[str]:
    """Return a pattern that fits all names that `shard_names` may return for a model."""
    return re.compile(rf"{re.escape(path.stem)}(-[0-9a-f]{{16}})?-\d{{5,}}-of-\d{{5,}}{re.escape(path.suffix)}")


def index_path(path: Path) -> Path:
    """Return the path of a model's index."""
    return path.with_name(path.name + INDEX_SUFFIX)


def is_index(path: Path) -> bool:
    """Return whether a path is that of an index."""
    return path.name.endswith(INDEX_SUFFIX)


def read_index(path: Path) -> ShardIndex:
    """Read an index. Raises `TrainerError`."""
    try:
        with path.open("rb") as file:
            content = json.loads(file.read(MAX_HEADER_BYTES))
        metadata, files = content.get("metadata") or {}, content["weight_map"]
        if not files or any(Path(name).name != name for name in files.values()):
            raise ValueError("a shard is not beside its index")
        return ShardIndex({key: value for key, value in metadata.items() if isinstance(value, str)}, files)
    except OSError as error:
        raise TrainerError(f"cannot read the model {path}: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise TrainerError(
            f"{path} is damaged, or not the index of a model. If you copied the file, copy the file again"
        ) from error
