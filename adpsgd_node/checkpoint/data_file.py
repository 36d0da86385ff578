"""Store the sums of the run's training data beside the checkpoints, so that a restarted script can be compared."""

from __future__ import annotations

import json
import math
import sys
from dataclasses import asdict
from pathlib import Path

from adpsgd_node.checkpoint.disk import read_small, reading
from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.core.assignment.data_sums import FIELDS, MAX_NUMBERS, NO_SUMS, DataSums
from adpsgd_node.system.file_sync import write_atomically

DATA_FILE = "data-sums.json"

VERSION = 1
MAX_DATA_FILE_BYTES = 64 << 10


def write_data_sums(folder: Path, sums: DataSums) -> None:
    """Replace the file in a folder atomically, or remove it if the sums are not known. Raises `OSError`."""
    if not sums.values:
        (folder / DATA_FILE).unlink(missing_ok=True)
        return
    values = [value if math.isfinite(value) else None for value in sums.values]
    with write_atomically(folder / DATA_FILE) as file:
        file.write((json.dumps({"version": VERSION, **asdict(sums), "values": values}) + "\n").encode())


def read_data_sums(folder: Path) -> DataSums:
    """Return the stored sums; `NO_SUMS` if there are none in this format. Raises `CheckpointError` naming the file."""
    with reading(folder / DATA_FILE):
        try:
            read = JsonFields.parse(DATA_FILE, read_small(folder / DATA_FILE, MAX_DATA_FILE_BYTES))
        except FileNotFoundError:
            return NO_SUMS
        if read.count("version") != VERSION:
            return NO_SUMS
        values = read.values.get("values", [])
        fits = isinstance(values, list) and len(values) <= MAX_NUMBERS and all(map(_is_value, values))
        read.expect(fits, "values", f"a list of at most {MAX_NUMBERS} numbers")
        return DataSums(
            values=tuple(math.nan if value is None else float(value) for value in values),
            size=read.count("size", sys.maxsize),
            augmented=read.count("augmented", (1 << FIELDS) - 1),
            platform=read.count("platform", (1 << 32) - 1),
            resumed=read.values.get("resumed") is True,
            varies=read.values.get("varies") is True,
        )


def _is_value(value: object) -> bool:
    return value is None or (isinstance(value, int | float) and abs(value) <= sys.float_info.max)
