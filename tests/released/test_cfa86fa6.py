"""Our program goes on in the working folders in which versions 0.8.0 and 0.9.0 have run the commands of README.

`make_cfa86fa6.py` and `make_271c6821.py` have stored these folders. `test_4d27ec06.py` and `test_94102814.py` check the
other files of these releases.
"""

from __future__ import annotations

import json
import shlex
import socket
from pathlib import Path
from types import ModuleType

import pytest

from adpsgd_node.daemon.config.join_token import decode_token
from adpsgd_node.daemon.run.command_file import stored_command
from adpsgd_node.resume.training_record import TRAINING_FILE, read_record
from support import release_0_8, release_0_9
from support.node_process import NodeProcess, Nodes
from support.release_0_8 import type_in, up_in
from support.released import end_of

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(params=[release_0_8, release_0_9], ids=["0.8.0", "0.9.0"])
def release(request: pytest.FixtureRequest) -> ModuleType:
    return request.param


def token_of(release: ModuleType) -> str:
    return (release.STORED / "invited-token").read_text().strip()


def working_folder(nodes: Nodes, release: ModuleType, name: str) -> Path:
    """Return a stored working folder, unpacked."""
    folder = nodes.folder / name
    release.unpack(name, folder, work=nodes.folder)
    for key in folder.rglob("*.key"):
        key.chmod(0o600)  # git does not keep that
    return folder


async def check_results(release: ModuleType, node: NodeProcess, kept: str) -> None:
    """Check that the run ends, with the script's files that match `kept` as they were, and one row for each epoch."""
    assert await end_of(node) == 0, node.text()
    results, at_stop = node.folder / "results", release.STORED / node.folder.name / "results"
    expected = {file.name: file.read_bytes() for file in at_stop.glob(kept)}
    assert expected
    assert {name: (results / name).read_bytes() for name in expected} == expected
    assert (results / "log.csv").read_bytes().startswith((at_stop / "log.csv").read_bytes())
    rows = [line.split(",") for line in (results / "log.csv").read_text().splitlines()]
    assert [int(row[0]) for row in rows] == list(range(8))
    assert json.loads((results / "history.json").read_text()) == [float(row[1]) for row in rows]
    assert "the experiment has changed" not in node.text()
    assert [path.parent.name for path in node.folder.glob("runs/default/*/model.safetensors")] == [node.name]


async def test_the_first_command_of_readme_goes_on_with_its_key_and_its_best_model(
    nodes: Nodes, release: ModuleType
) -> None:
    folder = working_folder(nodes, release, "invited")
    (key,) = folder.rglob("*.key")
    node = up_in(nodes, folder, "a", "--invite", "--auto", HANG_AFTER_EPOCH="1")  # so a replay would not end
    status = await node.up()
    await check_results(release, node, "best.pt")
    assert decode_token(token_of(release), "the stored token").keys[0].fingerprint in status.credentials
    assert list(folder.rglob("*.key")) == [key]


@pytest.mark.slow
async def test_the_command_in_command_txt_continues_the_run(nodes: Nodes, release: ModuleType) -> None:
    folder = working_folder(nodes, release, "invited")
    place, command = (folder / "runs/default/a/command.txt").read_text().splitlines()
    assert Path(place) == folder.resolve()
    assert stored_command(folder / "runs/default/a") == f"cd {place} && {command}"
    if command.startswith("bash "):  # version 0.9.0 keeps the script's arguments in a private file
        command = (folder / command.removeprefix("bash ")).read_text().partition("exec env ")[2]
    await check_results(release, type_in(nodes, folder, "a", *shlex.split(command)[1:]), "best.pt")


@pytest.mark.slow
async def test_the_command_for_spot_machines_continues_the_run_under_a_new_host_name(
    nodes: Nodes, release: ModuleType
) -> None:
    folder = working_folder(nodes, release, "invited")
    next(folder.rglob("run.key")).rename(folder / "run.key")  # where that page has it
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    command = (Path(__file__).parent / "written" / release.COMMIT / "spot_command.txt").read_text()
    words = shlex.split(command.replace("0.0.0.0:7400", address).replace("$NODE_IPS", address))
    await check_results(
        release, type_in(nodes, folder, "a", *words[1:], "results", ADPSGD_HTTP="127.0.0.1:0"), "best.pt"
    )


@pytest.mark.slow
async def test_a_node_that_joined_by_a_token_goes_on_and_knows_the_epochs_that_it_has_missed(
    nodes: Nodes, release: ModuleType
) -> None:
    folder = working_folder(nodes, release, "joined")
    keys = list(folder.rglob("*.key"))
    node = up_in(nodes, folder, "b", "--seeds=", "--cold-start-timeout=0.1", ADPSGD_JOIN=token_of(release))
    await check_results(release, node, "epoch-*.txt")
    # Under 0.9.0, the late script has had the run's kept models.
    assert ("this node has missed epochs 0 to 4" in node.text()) == (release is release_0_8)
    assert list(folder.rglob("*.key")) == keys


def test_its_record_of_the_training_is_read(release: ModuleType) -> None:
    (path,) = release.STORED.glob(f"invited/**/{TRAINING_FILE}")
    record = read_record(path.parent)
    assert record.origins == json.loads(path.read_text())["origins"] != []
    assert record.epoch_samples == 160
