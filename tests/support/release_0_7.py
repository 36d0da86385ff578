"""Run scripts of `tests/released` under version 0.7.0 or under our program, and unpack the files of that release."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
from pathlib import Path

from support import release_0_5
from support.node_process import NodeProcess, Nodes
from support.release_0_3 import LEAN, SCRIPTS
from support.release_0_6 import STORED_ROOT, STORED_WORK, replace_paths
from support.released import ROOT, released_program

__all__ = ["COMMIT", "STORED", "start", "start_script", "unpack"]

COMMIT = "94102814"
STORED = SCRIPTS / "stored" / COMMIT

start = functools.partial(release_0_5.start, commit=COMMIT)


def start_script(
    nodes: Nodes, script: str, *options: str, released: bool = False, commit: str = COMMIT, **variables: str
) -> NodeProcess:
    """Start a script on a node with the output folder `a`. The script writes into `results`, beside that folder."""
    return nodes.start(
        "a",
        "--auto",
        f"--output={nodes.folder / 'a'}",
        *options,
        script=[str(SCRIPTS / script), "../results"],
        run="stored",
        environment=variables | ({"PYTHONPATH": f"{released_program(commit)}:{LEAN}"} if released else {}),
    )


def unpack(name: str, folder: Path, stored: Path = STORED, work: Path | None = None) -> None:
    """Fill a folder as if the release had left the stored run `name` there, before a reboot.

    work: the folder of the nodes, if that is not `folder`.
    """
    shutil.copytree(stored / name, folder, dirs_exist_ok=True)
    # Git keeps neither the times nor the inodes, by which a node recognizes a file.
    inodes = {}
    for file, (time_ns, inode) in json.loads((stored / f"{name}-stamps.json").read_text()).items():
        os.utime(folder / file, ns=(time_ns, time_ns))
        inodes[str(inode)] = str((folder / file).stat().st_ino)
    for record in (*folder.rglob("aside/*.json"), *folder.rglob("aside/*.seal")):
        record.write_text(re.sub(r"\d+", lambda number: inodes.get(number[0], number[0]), record.read_text()))
    replace_paths(folder, {STORED_ROOT: str(ROOT), STORED_WORK: str((work or folder).resolve())})
