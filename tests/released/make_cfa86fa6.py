"""Write the files in `stored/cfa86fa6/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_cfa86fa6.py

The files are those that `make_94102814.py` describes. Two more are whole working folders, in which `saving.py` ran
under the commands of README:

- `invited` has `run.key`. Its node was stopped in the fifth epoch, and `invited-token` is its join token.
- `joined` has the key from that token. Its node came after five epochs, which `missed-epochs.json` records, and was
  stopped in the seventh.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
from types import ModuleType

from make_94102814 import EPOCH_STEPS, main, store
from make_b4f973a7 import command

from support import release_0_8
from support.node_process import NodeProcess, Nodes
from support.released import LOAD_LIMIT_S, STOPPED, end_of


async def stop_and_store(nodes: Nodes, release: ModuleType, node: NodeProcess, epoch: int) -> None:
    await node.until((node.folder / f"results/epoch-{epoch - 1}.txt").exists, "the earlier epochs", LOAD_LIMIT_S)
    step = (await node.up()).step
    await node.wait_for(lambda status: status.step > step + EPOCH_STEPS // 10, "steps of the slow epoch")
    node.signal(signal.SIGTERM)
    assert await end_of(node) in STOPPED, node.text()
    (node.folder / "train.py").unlink()
    store(nodes, release, node.folder.name, node.folder)


async def make_invited(nodes: Nodes, release: ModuleType) -> None:
    folder = nodes.folder / "invited"
    first = release.up_in(nodes, folder, "a", "--invite", "--auto", released=True, SLOW_EPOCH="4")
    await stop_and_store(nodes, release, first, 4)

    first = release.up_in(nodes, folder, "a", "--invite", "--auto", released=True, HANG_AFTER_EPOCH="4")
    await first.until(lambda: "the script hangs" in first.text(), "the script's epochs", LOAD_LIMIT_S)
    (token,) = re.findall(r"adpsgd1-\S+", command(nodes, release.COMMIT, "invite", "a"))
    (release.STORED / "invited-token").write_text(token + "\n")
    late = release.up_in(nodes, nodes.folder / "joined", "b", released=True, ADPSGD_JOIN=token, SLOW_EPOCH="6")
    await stop_and_store(nodes, release, late, 6)
    missed = [json.loads(one.read_text())["missed"] for one in release.STORED.glob("joined/**/missed-epochs.json")]
    assert any(missed) or list(release.STORED.glob("joined/**/kept-models/*/*.npy")), "the node was not late"


if __name__ == "__main__":
    asyncio.run(main(release_0_8, make_invited))
