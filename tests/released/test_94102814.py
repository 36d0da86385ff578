"""Our program goes on from what 0.7.0 and 0.8.0 have recorded of a script: its epochs, its saves, and files set aside.

`make_94102814.py` describes these runs. `test_4d27ec06.py` checks the other files of these releases.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from types import ModuleType

import pytest

from support import release_0_7, release_0_8, release_0_9
from support.node_process import NodeProcess, Nodes
from support.released import end_of

pytestmark = pytest.mark.timeout(400)

AT_STOP = "interrupted/results"


@pytest.fixture(params=[release_0_7, release_0_8, release_0_9], ids=["0.7.0", "0.8.0", "0.9.0"])
def release(request: pytest.FixtureRequest) -> ModuleType:
    return request.param


async def check_results(nodes: Nodes, release: ModuleType, node: NodeProcess, kept: Sequence[bytes] = ()) -> None:
    """kept: the content of the files that the node is to keep in `kept-files`."""
    assert await end_of(node) == 0, node.text()
    results = nodes.folder / "results"
    expected = {file.name: file.read_bytes() for file in (release.STORED / AT_STOP).iterdir()}
    assert (results / "log.csv").read_bytes().startswith(expected.pop("log.csv"))
    assert {name: (results / name).read_bytes() for name in expected} == expected
    rows = [line.split(",") for line in (results / "log.csv").read_text().splitlines()]
    assert [int(row[0]) for row in rows] == list(range(8))
    assert json.loads((results / "history.json").read_text()) == [float(row[1]) for row in rows]
    assert "the experiment has changed" not in node.text()
    copies = [path.read_bytes() for path in nodes.folder.rglob("kept-files/**/*") if path.is_file()]
    assert copies == list(kept), "a file of the release's replay was not recognized"
    assert "cannot tell who has written" not in node.text()


async def test_the_epochs_that_the_release_has_recorded_do_not_run_again(nodes: Nodes, release: ModuleType) -> None:
    release.unpack("interrupted", nodes.folder)
    node = release.start_script(nodes, "saving.py", HANG_AFTER_EPOCH="1")  # so a replay would not end
    await check_results(nodes, release, node)


async def test_the_files_that_the_release_has_set_aside_come_back(nodes: Nodes, release: ModuleType) -> None:
    release.unpack("killed", nodes.folder)
    replayed = (nodes.folder / "results/best.pt").read_bytes()
    assert replayed != (release.STORED / AT_STOP / "best.pt").read_bytes()
    # The kill has taken the score of the replay's best model with it, so that model may be the better one.
    await check_results(nodes, release, release.start_script(nodes, "saving.py"), kept=[replayed])


async def test_a_save_that_the_release_has_recorded_wins_over_its_older_checkpoint(
    nodes: Nodes, release: ModuleType
) -> None:
    release.unpack("saved", nodes.folder)
    node = release.start_script(nodes, "resuming.py")
    assert await end_of(node) == 0, node.text()
    assert "began in epoch 5, and has 160 updates" in node.text()
