"""Compute and verify the checksum that each model file of this package has in its metadata.

The checksum is the CRC-32 of all bytes after the header. It shows damage that leaves a file loadable, such as blocks of
zeros. A stored file may have none, as may one of another program.
"""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import IO

from adpsgd_node.checkpoint.model_file import CHECKSUM_KEY, read_header
from adpsgd_node.errors import TrainerError

NO_CHECKSUM = "00000000"
"""Holds the checksum's place in the header while the tensors are written."""
READ_BYTES = 1 << 20


def checksum_of(file: IO[bytes]) -> str:
    """Return the checksum of a file from its present position to its end."""
    checksum = 0
    while part := file.read(READ_BYTES):
        checksum = zlib.crc32(part, checksum)
    return f"{checksum:08x}"


def verify_model_file(path: Path) -> None:
    """Read a whole safetensors file. Raises `TrainerError` if it is damaged, or `OSError`."""
    header, start = read_header(path)
    if (stored := header.get("__metadata__", {}).get(CHECKSUM_KEY)) is None:
        return
    with path.open("rb") as file:
        file.seek(start)
        if checksum_of(file) != stored:
            raise TrainerError(f"{path} is damaged: its tensors do not match its checksum")
