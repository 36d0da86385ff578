"""Write the files in `stored/2e446208/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_2e446208.py

The files are those that `make_4d27ec06.py` describes. Besides, `killed` has a node's output and the results of
`saving.py`. That node was stopped in its fifth epoch, started again, and killed when it had replayed two epochs, so
the true `best.pt` is set aside. `before-replay` has the results as they were at the stop, and `killed-times.json` the
modification times of the files in `killed`.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import tempfile
from pathlib import Path

from make_b4f973a7 import LEFT_OUT, make

from support import release_0_6
from support.node_process import Nodes, node_group
from support.release_0_6 import STORED, STORED_ROOT, STORED_WORK, replace_paths, start_saving
from support.released import LOAD_LIMIT_S, ROOT, end_of


async def make_killed(nodes: Nodes) -> None:
    node = start_saving(nodes, released=True, SLOW_EPOCH="4")
    await node.until((nodes.folder / "results/epoch-3.txt").exists, "four epochs", LOAD_LIMIT_S)
    await node.wait_for(lambda status: status.step > 82, "steps of the fifth epoch")
    node.signal(signal.SIGTERM)
    assert await end_of(node) == 0, node.text()
    shutil.copytree(nodes.folder / "results", STORED / "before-replay")

    again = start_saving(nodes, released=True, HANG_AFTER_EPOCH="1")
    await again.until(lambda: "the script hangs" in again.text(), "the replay", LOAD_LIMIT_S)
    # A copy of the hanging node's files is what a kill of all its processes would leave.
    for name in ("a", "results"):
        shutil.copytree(nodes.folder / name, STORED / "killed" / name, ignore=LEFT_OUT)
    assert list(STORED.glob("killed/**/aside/*.content")), "no file is set aside"


async def main() -> None:
    shutil.rmtree(STORED, ignore_errors=True)
    STORED.mkdir()
    for write in (lambda nodes: make(nodes, release_0_6), make_killed):
        with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
            async with node_group(Path(name)) as nodes:
                await write(nodes)
            replace_paths(STORED, {str(ROOT): STORED_ROOT, name: STORED_WORK, tempfile.gettempdir(): STORED_WORK})
    files = sorted(file for file in STORED.glob("killed/**/*") if file.is_file())
    times = {str(file.relative_to(STORED / "killed")): file.stat().st_mtime_ns for file in files}
    (STORED / "killed-times.json").write_text(json.dumps(times, indent=1) + "\n")


if __name__ == "__main__":
    asyncio.run(main())
