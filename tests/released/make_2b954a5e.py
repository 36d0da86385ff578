"""Write the files in `stored/2b954a5e/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_2b954a5e.py

For each of `KINDS`, a folder has the output of a node that was stopped in its second epoch. The JSON file of the same
name says what the release has trained before the stop, what it trains when it goes on from that folder, and which
tensors its final model has. `interface.json` is as in `make_f020aa5.py`.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

from make_f020aa5 import interface

from adpsgd_node.checkpoint.model_file import read_tensors
from support.node_process import node_group
from support.release_0_3 import COMMIT, KINDS, STORED, start, steps_of, stop_after
from support.released import end_of, pages, released_program

STEPS = 40


async def make(folder: Path, kind: str) -> list[str]:
    """Store one run; return the pages of its node's HTTP server."""
    async with node_group(folder) as nodes:
        first = start(nodes, "a", kind, f"--slow-after={STEPS}", released=True)
        served = await pages((await first.training()).http_address)
        await stop_after(first, STEPS)
        shutil.rmtree(STORED / kind, ignore_errors=True)
        left_out = shutil.ignore_patterns(".lock", ".trainer", ".tmp-*", "node.log")
        shutil.copytree(folder / "a", STORED / kind, ignore=left_out)
        second = start(nodes, "a", kind, released=True)
        assert await end_of(second) == 0, second.text()
        names = sorted(read_tensors(folder / "a/model.safetensors"))
        facts = {"names": names, "before": steps_of(first), "after": steps_of(second)}
        (STORED / f"{kind}.json").write_text(json.dumps(facts) + "\n")
        return served


async def main() -> None:
    for kind in KINDS:
        with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
            served = await make(Path(name), kind)
    names = interface(released_program(COMMIT)) | {"pages": served}
    (STORED / "interface.json").write_text(json.dumps(names, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
