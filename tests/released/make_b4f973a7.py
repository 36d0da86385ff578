"""Write the files in `stored/b4f973a7/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_b4f973a7.py

`stopped` is the output of one of two nodes that were stopped after the gain had made them train extra samples.
`finished` is that folder after the release has gone on from it alone, and `after.json` has the steps that it made then.
`run.key` is the key of these nodes, which protects nothing else, and `token` is their join token. `interface.json` is
as in `make_f020aa5.py`, but its pages are in `pages.json`, as only a node with a peer and the gain has all their keys.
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
from types import ModuleType

from make_f020aa5 import interface

from support import release_0_4
from support.node_process import Nodes, node_group
from support.release_0_3 import steps_of
from support.released import LOAD_LIMIT_S, STOPPED, end_of, pages, released_program

STEPS = 110
LEFT_OUT = shutil.ignore_patterns(".lock", ".address", ".trainer", ".tmp-*", "node.log")


def command(nodes: Nodes, commit: str, *words: str) -> str:
    """Return the output of a command of the release."""
    variables = {"PYTHONPATH": str(released_program(commit)), "XDG_RUNTIME_DIR": str(nodes.runtime)}
    program = [sys.executable, "-m", "adpsgd_cli", *words]
    return subprocess.check_output(program, env=os.environ | variables, cwd=nodes.folder, text=True)


async def make(nodes: Nodes, release: ModuleType) -> None:
    commit, stored, start = release.COMMIT, release.STORED, release.start
    key, gate = stored / "run.key", nodes.folder / "both-train"
    command(nodes, commit, "key", "new", str(key))
    arguments = f"--slow-until={gate}", "--step-s=0.1"
    a = start(nodes, "a", key, *arguments, released=True)
    b = start(nodes, "b", key, *arguments, released=True, seeds=[(await a.up()).self_member.address])
    await b.until(lambda: steps_of(b), "a step", LOAD_LIMIT_S)
    gate.touch()
    served = await pages((await a.training()).http_address)
    token = next(word for word in command(nodes, commit, "invite", "a").split() if "adpsgd1-" in word)
    (stored / "token").write_text(token.removeprefix("ADPSGD_JOIN=") + "\n")
    await a.until(lambda: len(steps_of(a)) >= STEPS, "its steps", LOAD_LIMIT_S)
    for node in (b, a):
        node.signal(signal.SIGTERM)
        assert await end_of(node) in STOPPED, node.text()
    shutil.copytree(nodes.folder / "a", stored / "stopped", ignore=LEFT_OUT)
    assert list(stored.glob("stopped/checkpoints/*/extra-samples.json")), "the nodes have trained no extra samples"

    again = start(nodes, "a", key, released=True)
    assert await end_of(again) == 0, again.text()
    shutil.copytree(nodes.folder / "a", stored / "finished", ignore=LEFT_OUT)
    for older in sorted(stored.glob("finished/checkpoints/[0-9]*"))[:-1]:
        shutil.rmtree(older)
    # Version 0.8.0 copies the script's list of its earlier steps to the new working folder.
    earlier = steps_of(a)
    (stored / "after.json").write_text(json.dumps([step for step in steps_of(again) if step not in earlier]) + "\n")
    (stored / "interface.json").write_text(json.dumps(interface(released_program(commit)), indent=1) + "\n")
    (stored / "pages.json").write_text(json.dumps(served, indent=1) + "\n")


async def main(release: ModuleType) -> None:
    """Write the files of a release, given as its module in `support`."""
    shutil.rmtree(release.STORED, ignore_errors=True)
    release.STORED.mkdir()
    with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
        async with node_group(Path(name)) as nodes:
            await make(nodes, release)


if __name__ == "__main__":
    asyncio.run(main(release_0_4))
