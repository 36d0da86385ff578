"""Encode and decode a checkpoint's manifest: its run and node, the run's progress, and each file's size and digest.

The manifest is written last, so a checkpoint that has one is complete. It also shows damage to itself: its text must
equal what `encode_manifest` returns for its content, byte for byte, and that includes a digest over all other lines.

A manifest of format 1 may list only two files. `beside.json` lists further files in the same way. A checkpoint
without it is complete too, and the manifest never mentions it.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from typing import TypeVar

from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES, ProgressEntry
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import MAX_BOOT, Address, NodeId, RunId, SchemaHash
from adpsgd_node.wire.limits import MAX_ADDRESS_LENGTH, MAX_COUNT, SCHEMA_BYTES

FORMAT_VERSION = 1
"""Format version of the whole checkpoint; later versions are refused."""

MANIFEST_FILE = "manifest.json"
MODEL_FILE = "model.safetensors"
TRAINER_FILE = "trainer.pt"
LIST_FILE = "beside.json"

MAX_MANIFEST_BYTES = 8 << 20
"""Largest manifest that is read."""
MAX_LIST_BYTES = 1 << 20
"""Largest `beside.json` that is read."""
MAX_HINTS = 1024
"""Most members that a manifest lists."""
MAX_FILES = 16
MAX_EXTRA_FILES = 64
MAX_TEXT_LENGTH = 1024
"""Longest text of one field."""
DIGEST_LENGTH = 64
"""Of a SHA-256 in hexadecimal."""
MAX_FILE_BYTES = 1 << 50

_EXTRA_NAME = re.compile(r"[a-z][a-z0-9-]{0,99}(\.[a-z]{1,20})?")
"""Excludes paths that lead out of the checkpoint's folder."""
_SCHEMA = re.compile(f"[0-9a-f]{{{2 * SCHEMA_BYTES}}}")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class KnownMember:
    """Name and address of a member that was alive when the checkpoint was written."""

    name: str
    address: Address


@dataclass(frozen=True, slots=True)
class StoredFile:
    name: str
    size_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The description of a checkpoint."""

    run_id: RunId
    node: NodeId
    schema: SchemaHash
    step: int
    """Steps of this boot of the node."""
    samples: int
    run_steps: int
    """Steps of all nodes together, as known when it was written."""
    run_samples: int
    progress: tuple[ProgressEntry, ...]
    members: tuple[KnownMember, ...]
    """Without outbound-only ones: see `extra_files`."""
    reason: str
    """Why it was written: `interval`, `drain`, ..."""
    written_at: str
    """Only for display."""
    trainer_absent: str = ""
    """Why `trainer.pt`, the trainer's part, is missing; empty if it is there."""
    files: tuple[StoredFile, ...] = ()
    run_extra: int = 0
    """The extra samples among `run_samples`. These and those in `progress` are stored by `extra_files`."""

    @property
    def run_progress(self) -> RunProgress:
        """How far the run was. Nodes that restart resume from the furthest checkpoint."""
        return RunProgress(self.run_samples, self.run_steps)

    @property
    def own_steps(self) -> int:
        """Steps of the node that wrote the checkpoint, over all its boots."""
        return sum(entry.steps for entry in self.progress if entry.node.name == self.node.name)

    def with_counts_at_most(self, steps: int, samples: int) -> Manifest:
        """Return a copy that counts at most these steps and samples for the current boot of the node.

        The model may contain fewer steps than the node has counted.
        """
        own = next((entry for entry in self.progress if entry.node == self.node), None)
        known = own or ProgressEntry(self.node, 0, 0)
        held = replace(known, steps=min(known.steps, steps), samples=min(known.samples, samples))
        held = replace(held, extra=known.extra * held.samples // (known.samples or 1))
        return replace(
            self,
            step=min(self.step, steps),
            samples=min(self.samples, samples),
            run_steps=max(0, self.run_steps - (known.steps - held.steps)),
            run_samples=max(0, self.run_samples - (known.samples - held.samples)),
            run_extra=max(0, self.run_extra - (known.extra - held.extra)),
            progress=tuple(held if entry is own else entry for entry in self.progress),
        )


def encode_manifest(manifest: Manifest) -> bytes:
    return _encode(
        run=manifest.run_id,
        node=manifest.node.name,
        boot=manifest.node.boot,
        schema=manifest.schema.hex(),
        step=manifest.step,
        samples=manifest.samples,
        run_steps=manifest.run_steps,
        run_samples=manifest.run_samples,
        reason=manifest.reason,
        written_at=manifest.written_at,
        trainer_absent=manifest.trainer_absent,
        files=[astuple(file) for file in manifest.files],
        members=[astuple(hint) for hint in manifest.members],
        progress=[[entry.node.name, entry.node.boot, entry.steps, entry.samples] for entry in manifest.progress],
    )


def decode_manifest(data: bytes) -> Manifest:
    """Decode a manifest. Raises `CheckpointError` with a text that begins with the file's name, without its folder."""
    return _decode(MANIFEST_FILE, data, _manifest, encode_manifest)


def encode_extra_files(files: tuple[StoredFile, ...]) -> bytes:
    return _encode(files=[astuple(file) for file in files])


def decode_extra_files(data: bytes) -> tuple[StoredFile, ...]:
    """Decode `beside.json`. Raises as `decode_manifest`."""
    return _decode(LIST_FILE, data, lambda read: _files(read, MAX_EXTRA_FILES, valid_extra_name), encode_extra_files)


def valid_extra_name(name: str) -> bool:
    return _EXTRA_NAME.fullmatch(name) is not None


def _encode(**fields: object) -> bytes:
    """Encode a JSON object with one field per line: the version first, and the digest of the other lines last."""
    lines = [f'"{key}": {json.dumps(value)}' for key, value in {"version": FORMAT_VERSION, **fields}.items()]
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    return ("{\n" + ",\n".join([*lines, f'"digest": "{digest}"']) + "\n}\n").encode()


def _decode(file: str, data: bytes, read: Callable[[JsonFields], T], encode: Callable[[T], bytes]) -> T:
    """Read a file's content, and check that `encode` gives the same bytes for it."""
    fields = JsonFields.parse(file, data)
    if (version := fields.count("version")) > FORMAT_VERSION:
        raise CheckpointError(
            f"{file} has format version {version}, but this adpsgd-node reads only up to {FORMAT_VERSION}: use the "
            "version of adpsgd-node that wrote this checkpoint"
        )
    content = read(fields)
    if encode(content) != data:
        raise CheckpointError(f"{file} is damaged: its digest does not match its content")
    return content


def _manifest(read: JsonFields) -> Manifest:
    schema, most = read.text("schema", MAX_TEXT_LENGTH), MAX_COUNT * MAX_PROGRESS_ENTRIES
    read.expect(_SCHEMA.fullmatch(schema) is not None, "schema", "a hexadecimal SHA-256")
    return Manifest(
        run_id=RunId(read.name("run")),
        node=_node(read),
        schema=SchemaHash(bytes.fromhex(schema)),
        step=read.count("step", most),
        samples=read.count("samples", most),
        run_steps=read.count("run_steps", most),
        run_samples=read.count("run_samples", most),
        reason=read.text("reason", MAX_TEXT_LENGTH),
        written_at=read.text("written_at", MAX_TEXT_LENGTH),
        trainer_absent=read.text("trainer_absent", MAX_TEXT_LENGTH),
        files=_files(read, MAX_FILES, lambda name: name in (MODEL_FILE, TRAINER_FILE)),
        members=tuple(
            KnownMember(row.name("name"), Address(row.text("address", MAX_ADDRESS_LENGTH)))
            for row in read.rows("members", "name", "address", most=MAX_HINTS)
        ),
        progress=tuple(
            ProgressEntry(_node(row), row.count("steps", MAX_COUNT), row.count("samples", MAX_COUNT))
            for row in read.rows("progress", "node", "boot", "steps", "samples", most=MAX_PROGRESS_ENTRIES)
        ),
    )


def _node(read: JsonFields) -> NodeId:
    return NodeId(read.name("node"), read.count("boot", MAX_BOOT))


def _files(read: JsonFields, most: int, allowed: Callable[[str], bool]) -> tuple[StoredFile, ...]:
    """Return the listed files. `allowed` accepts no name that leads out of the checkpoint's folder."""
    files = []
    for row in read.rows("files", "name", "size", "digest", most=most):
        name, digest = row.text("name", MAX_TEXT_LENGTH), row.text("digest", DIGEST_LENGTH)
        if not allowed(name):
            raise CheckpointError(f"{read.file} is damaged: it lists {name!r}, which is not a file of a checkpoint")
        row.expect(len(digest) == DIGEST_LENGTH, "digest", "a hexadecimal SHA-256")
        files.append(StoredFile(name, row.count("size", MAX_FILE_BYTES), digest))
    return tuple(files)
