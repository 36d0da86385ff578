"""Store the run's extra samples in a checkpoint: those that the gain has not counted as progress (`core/gain.py`).

They belong to the manifest's counters, but released programs refuse a manifest with further fields. A checkpoint
without this file has no extra samples.
"""

from __future__ import annotations

import json
from dataclasses import replace

from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.checkpoint.manifest import Manifest
from adpsgd_node.core.progress import MAX_PROGRESS_ENTRIES
from adpsgd_node.ids import MAX_BOOT, NodeId
from adpsgd_node.wire.limits import MAX_COUNT

EXTRA_SAMPLES_FILE = "extra-samples.json"
MAX_EXTRA_SAMPLES_BYTES = 2 << 20
VERSION = 1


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
