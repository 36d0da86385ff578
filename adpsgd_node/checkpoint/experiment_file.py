"""Store what a run is an experiment of in `experiment.json`, in the node's output folder.

The file names the script's files and options, with digests in place of their contents and values. A stored run may lack
the file.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.checkpoint.disk import read_small, reading
from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.checkpoint.run_file import MAX_PATH
from adpsgd_node.core.joining.project_code import DIGEST_BYTES, MAX_ARGUMENTS, MAX_FILES, MAX_NAME_LENGTH, ProjectCode
from adpsgd_node.system.file_sync import write_atomically

EXPERIMENT_FILE = "experiment.json"

VERSION = 1
MAX_EXPERIMENT_BYTES = 4 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ExperimentRecord:
    """The script of a node, as it was when it last joined the run."""

    run_id: str
    program: str
    """The name of the script, module or command."""
    code: ProjectCode
    paths: Mapping[str, str]
    """Where each file of `code` is. A path below the working folder is relative, so that the project can be moved."""
    edits: int = 0
    """See `Go.edits`."""


def write_experiment(folder: Path, record: ExperimentRecord) -> None:
    """Replace the record in a folder atomically. Raises `OSError`."""
    fields = {
        "version": VERSION,
        "run": record.run_id,
        "program": record.program,
        "script": record.code.script,
        "edits": record.edits,
        "files": [(name, record.paths.get(name, ""), digest.hex()) for name, digest in record.code.files.items()],
        "arguments": [(name, digest.hex()) for name, digest in record.code.arguments.items()],
    }
    with write_atomically(folder / EXPERIMENT_FILE) as file:
        file.write((json.dumps(fields, indent=2) + "\n").encode())


def read_experiment(folder: Path, run_id: str) -> ExperimentRecord | None:
    """Return a run's record; None if there is none in this format. Raises `CheckpointError` naming the file."""
    path = folder / EXPERIMENT_FILE
    with reading(path), contextlib.suppress(FileNotFoundError):
        read = JsonFields.parse(EXPERIMENT_FILE, read_small(path, MAX_EXPERIMENT_BYTES))
        if read.count("version") == VERSION and read.name("run") == run_id:
            return _record(read)
    return None


def _record(read: JsonFields) -> ExperimentRecord:
    files = read.rows("files", "name", "path", "digest", most=MAX_FILES)
    code = ProjectCode(
        script=read.text("script", MAX_NAME_LENGTH),
        files=dict(map(_digest, files)),
        arguments=dict(map(_digest, read.rows("arguments", "name", "digest", most=MAX_ARGUMENTS))),
    )
    read.expect(code.script in ("", *code.files), "script", "one of the files")
    return ExperimentRecord(
        run_id=read.name("run"),
        program=read.text("program", MAX_PATH),
        code=code,
        paths={row.text("name", MAX_NAME_LENGTH): row.text("path", MAX_PATH) for row in files},
        edits=read.count("edits"),
    )


def _digest(row: JsonFields) -> tuple[str, bytes]:
    digest = row.text("digest", 2 * DIGEST_BYTES)
    row.expect(re.fullmatch(r"([0-9a-f]{2})+", digest) is not None, "digest", "hexadecimal")
    return row.text("name", MAX_NAME_LENGTH), bytes.fromhex(digest)
