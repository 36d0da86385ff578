"""Return the path of a node's admin socket, one for each run and node name on this machine."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from adpsgd_node.settings.address import MAX_SOCKET_PATH_BYTES

_DIGEST_LENGTH = 16


def socket_path(folder: Path, run: str, name: str) -> Path:
    """Return `<folder>/<run>.<name>.sock`, shortened with a digest of both names if too long for a socket."""
    plain = folder / f"{run}.{name}.sock"
    excess = len(os.fsencode(plain)) - MAX_SOCKET_PATH_BYTES
    if excess <= 0:
        return plain
    digest = hashlib.sha256(f"{run}/{name}".encode()).hexdigest()[:_DIGEST_LENGTH]
    kept = max(0, len(plain.stem) - excess - len(digest) - 1)
    return plain.with_name(f"{plain.stem[:kept]}~{digest}.sock")


def is_shortened(path: Path) -> bool:
    """Return whether a socket's name was shortened, so that it does not end with that of its node."""
    return "~" in path.stem
