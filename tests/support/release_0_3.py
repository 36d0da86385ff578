"""Run the scripts of `tests/released` that were written for version 0.3.0, under that release or under our program."""

from __future__ import annotations

import json
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import NodeProcess, Nodes
from support.released import LOAD_LIMIT_S, end_of, released_program

__all__ = ["COMMIT", "KINDS", "STORED", "start", "steps_of", "stop_after"]

COMMIT = "2b954a5e"
SCRIPTS = Path(__file__).parents[1] / "released"
STORED = SCRIPTS / "stored" / COMMIT
KINDS = ("gan-shuffled", "gan-weighted", "joined-shuffled")
"""Each names a script and its sampler."""
LEAN = Path(__file__).with_name("lean")


def start(
    nodes: Nodes, name: str, kind: str, *arguments: str, released: bool = False, seeds: Sequence[str] = ()
) -> NodeProcess:
    """Start a node whose output folder has the node's name. arguments: further ones for the script."""
    script, sampler = kind.split("-")
    return nodes.start(
        name,
        "--epochs=4",
        f"--output={nodes.folder / name}",
        *["--auto"] * (script == "gan"),
        script=[str(SCRIPTS / f"{script}.py"), f"--sampler={sampler}", *arguments],
        seeds=seeds,
        run="stored",
        environment={"PYTHONPATH": f"{released_program(COMMIT)}:{LEAN}"} if released else {},
    )


def steps_of(node: NodeProcess) -> list[dict[str, Any]]:
    """Return the steps that have changed a node's model, each with its rows, its rate and the optimizer's count."""
    path = node.folder / "steps.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


async def stop_after(node: NodeProcess, steps: int) -> None:
    """Stop a node by SIGTERM once it has made so many steps."""
    await node.until(lambda: len(steps_of(node)) >= steps or node.process.poll() is not None, "its steps", LOAD_LIMIT_S)
    node.signal(signal.SIGTERM)
    assert await end_of(node) in (0, UNFINISHED_EXIT_CODE), node.text()  # the release itself ends with 0
