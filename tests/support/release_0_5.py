"""Run the script of `tests/released` that was written for version 0.5.0, under that release or under our program."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from support.node_process import NodeProcess, Nodes
from support.release_0_3 import LEAN, SCRIPTS
from support.released import released_program

__all__ = ["COMMIT", "STORED", "start"]

COMMIT = "4d27ec06"
STORED = SCRIPTS / "stored" / COMMIT


def start(
    nodes: Nodes,
    name: str,
    key: Path,
    *arguments: str,
    released: bool = False,
    seeds: Sequence[str] = (),
    commit: str = COMMIT,
    options: Sequence[str] = (),
) -> NodeProcess:
    """Start a node whose output folder has the node's name. arguments: further ones for the script."""
    return nodes.start(
        name,
        "--auto",
        "--counter=scheduled",  # the releases need it, and their stored commands have it
        "--cold-start-timeout=0.1",
        "--exchanges-per-step=1",
        "--max-slowdown=100",
        f"--key-file={key}",
        f"--output={nodes.folder / name}",
        *options,
        script=[str(SCRIPTS / "averaged.py"), *arguments],
        seeds=seeds,
        run="stored",
        environment={"PYTHONPATH": f"{released_program(commit)}:{LEAN}"} if released else {},
    )
