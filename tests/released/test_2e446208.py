"""A run of version 0.6.0 that was killed during a replay gets its files and its variables back under our program.

`make_2e446208.py` has stored that run. `test_4d27ec06.py` checks the other files of this release, and its nodes.
"""

from __future__ import annotations

import json

import pytest

from support.node_process import Nodes
from support.release_0_6 import STORED, start_saving, unpack_killed
from support.released import end_of

pytestmark = pytest.mark.timeout(400)


async def test_the_files_that_the_release_has_set_aside_come_back(nodes: Nodes) -> None:
    unpack_killed(nodes.folder)
    results = nodes.folder / "results"
    expected = {file.name: file.read_bytes() for file in (STORED / "before-replay").iterdir()}
    assert (results / "best.pt").read_bytes() != expected["best.pt"]
    node = start_saving(nodes)
    assert await end_of(node) == 0, node.text()
    assert (results / "log.csv").read_bytes().startswith(expected.pop("log.csv"))
    assert {name: (results / name).read_bytes() for name in expected} == expected
    rows = [line.split(",") for line in (results / "log.csv").read_text().splitlines()]
    assert [int(row[0]) for row in rows] == list(range(8))
    assert json.loads((results / "history.json").read_text()) == [float(row[1]) for row in rows]
    assert "the experiment has changed" not in node.text()
