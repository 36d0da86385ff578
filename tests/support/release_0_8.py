"""Run scripts of `tests/released` under version 0.8.0 or under our program, and unpack the files of that release."""

from __future__ import annotations

import functools
import shutil
import sys
from pathlib import Path

from support import release_0_5, release_0_7
from support.node_process import NodeProcess, Nodes
from support.release_0_3 import LEAN, SCRIPTS
from support.released import released_program

__all__ = ["COMMIT", "STORED", "start", "start_script", "type_in", "unpack", "up_in"]

COMMIT = "cfa86fa6"
STORED = SCRIPTS / "stored" / COMMIT

start = functools.partial(release_0_5.start, commit=COMMIT)
start_script = functools.partial(release_0_7.start_script, commit=COMMIT)
unpack = functools.partial(release_0_7.unpack, stored=STORED)


def up_in(
    nodes: Nodes, folder: Path, name: str, *options: str, released: bool = False, commit: str = COMMIT, **variables: str
) -> NodeProcess:
    """Start a node as README does, with its key and its output in the working folder."""
    words = ["up", f"--name={name}", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options, "train.py", "results"]
    if released:
        variables["PYTHONPATH"] = f"{released_program(commit)}:{LEAN}"
    return type_in(nodes, folder, name, *words, **variables)


def type_in(nodes: Nodes, folder: Path, name: str, *words: str, **variables: str) -> NodeProcess:
    """Run the command of the node `name` in a working folder, which gets `saving.py` as its `train.py`."""
    folder.mkdir(exist_ok=True)
    script = shutil.copy(SCRIPTS / "saving.py", folder / "train.py")
    command, variables = ["-m", "adpsgd_cli", *words], {"XDG_RUNTIME_DIR": str(nodes.runtime), **variables}
    if "PYTHONPATH" in variables:
        process = nodes.spawn([sys.executable, *command], folder, variables)
        return NodeProcess(name, "default", folder, nodes.runtime, process)
    forked = nodes.fork_daemon(command, [str(script)], folder, variables)
    return NodeProcess(name, "default", folder, nodes.runtime, forked)
