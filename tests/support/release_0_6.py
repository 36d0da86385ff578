"""Run scripts of `tests/released` under version 0.6.0 or under our program, and unpack the files of that release."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import shutil
from pathlib import Path

from support import release_0_5
from support.node_process import NodeProcess, Nodes
from support.release_0_3 import LEAN, SCRIPTS
from support.released import ROOT, released_program

__all__ = ["COMMIT", "STORED", "STORED_ROOT", "STORED_WORK", "replace_paths", "start", "start_saving", "unpack_killed"]

COMMIT = "2e446208"
STORED = SCRIPTS / "stored" / COMMIT
STORED_ROOT, STORED_WORK = "/srv/adpsgd-node", "/srv/training"
"""What stands in the stored files for the checkout, and for the folder of the nodes."""

start = functools.partial(release_0_5.start, commit=COMMIT)


def start_saving(nodes: Nodes, *, released: bool = False, **variables: str) -> NodeProcess:
    """Start `saving.py` on a node with the output folder `a`. The script writes into `results`, beside that folder."""
    return nodes.start(
        "a",
        "--auto",
        f"--output={nodes.folder / 'a'}",
        script=[str(SCRIPTS / "saving.py"), "../results"],
        run="stored",
        environment=variables | ({"PYTHONPATH": f"{released_program(COMMIT)}:{LEAN}"} if released else {}),
    )


def unpack_killed(folder: Path) -> None:
    """Make `a` and `results` in a folder as if the release had been killed there, while files were set aside."""
    shutil.copytree(STORED / "killed", folder, dirs_exist_ok=True)
    for name, time_ns in json.loads((STORED / "killed-times.json").read_text()).items():  # git does not keep these
        os.utime(folder / name, ns=(time_ns, time_ns))
    replace_paths(folder / "a", {STORED_ROOT: str(ROOT), STORED_WORK: str(folder.resolve())})


def replace_paths(folder: Path, paths: dict[str, str]) -> None:
    """Replace paths in a node's records. A file that is set aside is named after its path, so it is renamed."""
    for file in folder.rglob("*"):
        if file.suffix in (".json", ".jsonl", ".txt", ".sh"):
            for old, new in paths.items():
                if old in (text := file.read_text()):
                    file.write_text(text.replace(old, new))
    for note in list(folder.rglob("aside/*.json")):
        stem = hashlib.sha256(os.fsencode(json.loads(note.read_text())["path"])).hexdigest()[:32]
        for file in list(note.parent.glob(f"{note.stem}.*")):
            file.rename(file.with_stem(stem))
