"""Write the output folders in `stored/` with the released program. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_f020aa5.py [FOLDER]

| folder | the run it is of |
|---|---|
| finished | reached its target of 4,000 samples: a model, no checkpoint |
| drained | stopped by SIGTERM under way |
| killed | daemon and script killed with SIGKILL, between two checkpoints |
| batchnorm | drained; BatchNorm's buffers, and a first layer that is frozen |
| adam | drained; Adam |

Each is of run `stored` and node `a`, without any peer. `facts.json` says for each how far its model and its newest
checkpoint are. `interface.json` holds the names that a user's program may rely on, as `interface.py` finds them, and
what the pages of a node's HTTP server are.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, MODEL_FILE
from adpsgd_node.checkpoint.model_file import read_metadata
from support.node_process import NodeProcess, Nodes, node_group
from support.released import pages, released_program

RUN = "stored"
NODE = "a"
TARGET = 4000
FAR = 100_000_000
"""Samples that no run here reaches."""
STEPS = 400
SCRIPT = Path(__file__).with_name("train.py")
STORED = Path(__file__).with_name("stored")


async def make(nodes: Nodes, released: Path, kind: str) -> Path:
    """Run one of them to its end; returns its output folder."""
    model = kind if kind in ("batchnorm", "adam") else "plain"
    target = TARGET if kind == "finished" else FAR
    options = [f"--samples={target}", "--checkpoint-interval=1" if kind == "killed" else "--checkpoint-interval=0"]
    script = [str(SCRIPT), f"--log={nodes.folder / f'{kind}.jsonl'}", f"--model={model}"]
    environment = {"PYTHONPATH": str(released)}
    output = nodes.folder / kind
    node = nodes.start(NODE, f"--output={output}", *options, script=script, run=RUN, environment=environment)
    if kind == "killed":
        await kill_between_checkpoints(node)
    elif kind != "finished":
        await node.training()
        status = await node.wait_for(lambda status: status.step >= STEPS, "its steps")
        if kind == "drained":
            (nodes.folder / "pages.json").write_text(json.dumps(await pages(status.http_address)))
        node.signal(signal.SIGTERM)
    code = await node.ended()
    assert code == (-signal.SIGKILL if kind == "killed" else 0), node.text()
    return output


def interface(released: Path) -> dict[str, list[str]]:
    """Return the names in the released program's interface, by kind."""
    script = [sys.executable, str(Path(__file__).with_name("interface.py"))]
    environment = {**os.environ, "PYTHONPATH": str(released)}
    names: dict[str, list[str]] = json.loads(
        subprocess.run(script, env=environment, check=True, capture_output=True).stdout
    )
    return names


async def kill_between_checkpoints(node: NodeProcess) -> None:
    await node.training()
    status = await node.wait_for(lambda s: Path(s.checkpoint).name > "000001", "two checkpoints")
    status = await node.wait_for(lambda s: s.step > status.step + 20, "steps behind them")
    node.signal(signal.SIGKILL)
    os.kill(status.trainer_pid, signal.SIGKILL)


def facts(output: Path) -> dict[str, int]:
    """Read how many samples of the run are behind the model and behind the newest checkpoint; 0: there is none."""
    model, checkpoints = output / MODEL_FILE, sorted((output / "checkpoints").glob("[0-9]*"))
    manifest = json.loads((checkpoints[-1] / MANIFEST_FILE).read_text()) if checkpoints else {"run_samples": 0}
    return {
        "model": int(read_metadata(model)["samples"]) if model.exists() else 0,
        "checkpoint": manifest["run_samples"],
    }


async def main(target: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
        released = released_program()
        async with node_group(Path(name)) as nodes:
            found = {}
            for kind in ("finished", "drained", "killed", "batchnorm", "adam"):
                output = await make(nodes, released, kind)
                found[kind] = facts(output)
                shutil.rmtree(target / kind, ignore_errors=True)
                shutil.copytree(output, target / kind, ignore=shutil.ignore_patterns(".lock", ".trainer", ".tmp-*"))
                print(kind, found[kind])
            (target / "facts.json").write_text(json.dumps(found, indent=1) + "\n")
            names = interface(released) | {"pages": json.loads((nodes.folder / "pages.json").read_text())}
            (target / "interface.json").write_text(json.dumps(names, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]) if len(sys.argv) > 1 else STORED))
