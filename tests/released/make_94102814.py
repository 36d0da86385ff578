"""Write the files in `stored/94102814/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_94102814.py

The files are those that `make_4d27ec06.py` describes. Three more folders have a node's output and a script's results:

- `interrupted`, for `epochs-0.jsonl`: `saving.py` was stopped in its fifth epoch.
- `killed`, for the notes and seals in `aside`: it was started again, and killed when it had replayed two epochs.
- `saved`, for `saves.jsonl`: `resuming.py` was stopped in its second epoch, started again, and killed after its fifth.

`FOLDER-stamps.json` has the time and the inode of each file. Paths and the machine's boot id are replaced.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import tempfile
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType

from make_b4f973a7 import LEFT_OUT, make

from support import release_0_7
from support.node_process import Nodes, node_group
from support.release_0_6 import STORED_ROOT, STORED_WORK, replace_paths
from support.released import LOAD_LIMIT_S, ROOT, STOPPED, end_of

EPOCH_STEPS = 20


def hide_machine(nodes: Nodes, release: ModuleType) -> None:
    replace_paths(
        release.STORED, {str(ROOT): STORED_ROOT, str(nodes.folder): STORED_WORK, tempfile.gettempdir(): STORED_WORK}
    )
    for seal in release.STORED.rglob("aside/*.seal"):
        _, boot = json.loads(seal.read_text())
        seal.write_text(seal.read_text().replace(boot.strip(), str(uuid.UUID(int=0))))
    for lease in release.STORED.rglob(".lease-*"):
        if (text := lease.read_text()).startswith("{"):  # its node has not released it
            lease.write_text(json.dumps(json.loads(text) | {"host": "gpu-a", "kernel": str(uuid.UUID(int=0))}))


def store(nodes: Nodes, release: ModuleType, name: str, source: Path | None = None) -> None:
    """Copy the node's output and the script's results, or all of `source`.

    If the script hangs, they are what a kill of all processes would leave.
    """
    stamps = {}

    def copy(source: str, target: str) -> None:
        shutil.copy(source, target)
        original = Path(source).stat()
        stamps[Path(target).stat().st_ino] = original.st_mtime_ns, original.st_ino  # the copy may get another name

    for folder in ("",) if source else ("a", "results"):
        shutil.copytree(
            (source or nodes.folder) / folder, release.STORED / name / folder, ignore=LEFT_OUT, copy_function=copy
        )
    hide_machine(nodes, release)
    files = sorted(file for file in (release.STORED / name).rglob("*") if file.is_file())
    by_name = {str(file.relative_to(release.STORED / name)): stamps[file.stat().st_ino] for file in files}
    (release.STORED / f"{name}-stamps.json").write_text(json.dumps(by_name, indent=1) + "\n")


async def stop_in(nodes: Nodes, release: ModuleType, script: str, epoch: int) -> None:
    node = release.start_script(nodes, script, released=True, SLOW_EPOCH=str(epoch))
    await node.until(lambda: list(nodes.folder.glob("results/*.pt")), "an epoch", LOAD_LIMIT_S)
    await node.wait_for(lambda status: status.step > epoch * EPOCH_STEPS + 2, "steps of the slow epoch")
    node.signal(signal.SIGTERM)
    assert await end_of(node) in STOPPED, node.text()


async def hang_after(nodes: Nodes, release: ModuleType, script: str, epoch: int, *options: str) -> None:
    node = release.start_script(nodes, script, *options, released=True, HANG_AFTER_EPOCH=str(epoch))
    await node.until(lambda: "the script hangs" in node.text(), "the script's epochs", LOAD_LIMIT_S)


async def make_killed(nodes: Nodes, release: ModuleType) -> None:
    await stop_in(nodes, release, "saving.py", 4)
    store(nodes, release, "interrupted")
    await hang_after(nodes, release, "saving.py", 1, "--replay-epochs")
    store(nodes, release, "killed")
    assert list(release.STORED.glob("killed/**/aside/*.content")), "no file is set aside"


async def make_saved(nodes: Nodes, release: ModuleType) -> None:
    await stop_in(nodes, release, "resuming.py", 1)
    await hang_after(nodes, release, "resuming.py", 4)
    store(nodes, release, "saved")


async def main(release: ModuleType, *further: Callable[[Nodes, ModuleType], Awaitable[None]]) -> None:
    """Write the files of a release, given as its module in `support`."""
    shutil.rmtree(release.STORED, ignore_errors=True)
    release.STORED.mkdir()
    for write in (make, make_killed, make_saved, *further):
        with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
            async with node_group(Path(name)) as nodes:
                await write(nodes, release)
                hide_machine(nodes, release)


if __name__ == "__main__":
    asyncio.run(main(release_0_7))
