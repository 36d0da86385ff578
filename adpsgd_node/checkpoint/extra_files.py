"""Name, encode and decode the small files that a checkpoint has beside its manifest.

The manifest cannot hold their content, because its format has a fixed set of fields. Decoding raises `CheckpointError`.
The names of the files in which a trainer hands its state to its daemon are here too.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.checkpoint.manifest import MAX_HINTS, Manifest
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import MAX_BOOT, NodeId, valid_name
from adpsgd_node.wire.limits import MAX_COUNT, MAX_TOTAL

OUTBOUND_FILE = "outbound-only.json"
"""Names of the members that nobody could call, which the manifest does not list."""
MAX_OUTBOUND_BYTES = 1 << 20

SAMPLES_FILE = "samples.json"
"""The positions of the run that are trained."""
MAX_SAMPLES_BYTES = 16 << 20
"""A range takes 40 bytes at most."""

SPEC_FILE = "tensors.json"
"""Names, shapes and dtypes of the exchanged tensors, so that a daemon can load a model without the script."""
MAX_SPEC_BYTES = 64 << 20
"""More than 100,000 tensors need."""

COMPARED_FILE = "compared.txt"
"""The digest of the frozen tensors with which the script has started, in hexadecimal. If their files are lost, it shows
whether the script creates the same values."""
MAX_COMPARED_BYTES = 256

EXTRA_SAMPLES_FILE = "extra-samples.json"
"""The run's extra samples: those that the gain has not counted as progress (`core/gain`). They belong to the
manifest's counters. A checkpoint without this file has no extra samples."""
MAX_EXTRA_SAMPLES_BYTES = 2 << 20
VERSION = 1

STATE_FILE = "state-{}.pt"
"""The file in which a trainer hands its part of a checkpoint to its daemon.

The daemon sets `save_state` in the model buffer's header to the next number. The trainer then writes the file with that
number, complete and synced, or else the error file, and sets `state_saved` to the same number.
"""
STATE_ERROR_FILE = "state-{}.error"
"""The file with the reason why the trainer could not write `STATE_FILE`."""
OWN_MOMENTS_FILE = "own-moments.safetensors"
"""The file in which a trainer hands the second moments of its optimizers to its daemon, for a node that joins late."""
PEER_MOMENTS_FILE = "peer-moments.safetensors"
"""The file in which the trainer of such a node gets them. Neither file is a part of a checkpoint."""


def encode_outbound(names: Sequence[str]) -> bytes:
    """Encode up to `MAX_HINTS` names as a JSON list."""
    return (json.dumps(names[:MAX_HINTS]) + "\n").encode()


def decode_outbound(data: bytes) -> tuple[str, ...]:
    try:
        names = json.loads(data)
    except (ValueError, RecursionError):
        names = None
    valid = isinstance(names, list) and all(isinstance(name, str) and valid_name(name) for name in names)
    if not valid or len(names) > MAX_HINTS:
        raise CheckpointError(f"{OUTBOUND_FILE} is damaged: it is not a list of up to {MAX_HINTS} names")
    return tuple(names)


def encode_samples(size: int, trained: Ranges) -> bytes:
    """Encode the size of an epoch, in samples, and the ranges of samples that are trained."""
    return (json.dumps({"version": 1, "size": size, "trained": trained.spans}) + "\n").encode()


def decode_samples(data: bytes) -> tuple[int, Ranges]:
    """Return the arguments of `encode_samples`."""
    try:
        fields = json.loads(data)
        size, spans = fields["size"], [(start, stop) for start, stop in fields["trained"]]
        numbers = (size, *(number for span in spans for number in span))
        if all(type(one) is int and 0 <= one <= MAX_TOTAL for one in numbers) and all(a < b for a, b in spans):
            return size, Ranges.of(spans)
    except (ValueError, RecursionError, KeyError, TypeError):
        pass
    raise CheckpointError(f"{SAMPLES_FILE} is damaged: it has no size and list of ranges")


def encode_specs(specs: Sequence[TensorSpec]) -> bytes:
    """Encode name, shape, dtype and segment of each tensor, one tensor per line, in the order of the script."""
    lines = (json.dumps([spec.name, list(spec.shape), spec.dtype, spec.segment.name.lower()]) for spec in specs)
    return ("[\n" + ",\n".join(lines) + "\n]\n").encode()


def decode_specs(data: bytes) -> tuple[TensorSpec, ...]:
    try:
        return tuple(
            TensorSpec(str(name), tuple(map(int, shape)), str(dtype), Segment[segment.upper()])
            for name, shape, dtype, segment in json.loads(data)
        )
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise CheckpointError(f"{SPEC_FILE} is damaged: it is not a list of tensors") from None


def encode_extra_samples(manifest: Manifest) -> bytes:
    """Encode the extra samples of the run, and of each boot of each node."""
    rows = [[*entry.node, entry.extra] for entry in manifest.progress if entry.extra]
    return (json.dumps({"version": VERSION, "run": manifest.run_extra, "nodes": rows}) + "\n").encode()


def with_extra_samples(manifest: Manifest, data: bytes) -> Manifest:
    """Return a manifest with the extra samples of this file. Raises `CheckpointError`."""
    read = JsonFields.parse(EXTRA_SAMPLES_FILE, data)
    extra = {
        NodeId(row.name("node"), row.count("boot", MAX_BOOT)): row.count("extra", MAX_COUNT)
        for row in read.rows("nodes", "node", "boot", "extra", most=MAX_PROGRESS_ENTRIES)
    }
    progress = tuple(replace(entry, extra=extra.get(entry.node, 0)) for entry in manifest.progress)
    return replace(manifest, progress=progress, run_extra=read.count("run"))
