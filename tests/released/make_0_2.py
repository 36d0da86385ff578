"""Write the files in `stored/317493d/` and `stored/0eda1526/` with these two releases of version 0.2.0.

    PYTHONPATH=tests .venv/bin/python tests/released/make_0_2.py

They are committed, and were written only once. The folders and files are as in `make_f020aa5.py`.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

from make_f020aa5 import STORED, facts, interface, make

from support.node_process import node_group
from support.released import released_program

COMMITS = ("317493d", "0eda1526")
KINDS = ("finished", "drained")


async def store(commit: str) -> None:
    released, target, found = released_program(commit), STORED / commit, {}
    shutil.rmtree(target, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="adpsgd-released-") as name:
        async with node_group(Path(name)) as nodes:
            for kind in KINDS:
                output = await make(nodes, released, kind)
                found[kind] = facts(output)
                shutil.copytree(output, target / kind, ignore=shutil.ignore_patterns(".*", "node.log"))
            served = json.loads((nodes.folder / "pages.json").read_text())
    # The keys below `logged` are the script's own names; `test_b4f973a7.py` checks them with a script that logs.
    names = interface(released) | {"pages": [one for one in served if not one.startswith("/status logged.")]}
    (target / "facts.json").write_text(json.dumps(found, indent=1) + "\n")
    (target / "interface.json").write_text(json.dumps(names, indent=1) + "\n")


if __name__ == "__main__":
    for one in COMMITS:
        asyncio.run(store(one))
