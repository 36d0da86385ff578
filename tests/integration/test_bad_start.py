"""What cannot work is said at once: who is at fault, how to mend it, and an exit code of its own."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.closed_port import closed_address
from support.node_process import Nodes, trainer

CONFIG, BIND, JOIN, TRAINER = 2, 3, 4, 9
"""Exit codes of docs/reference/exit-codes.md."""


@pytest.mark.slow
async def test_seeds_that_nobody_listens_at_are_named_while_waiting_and_at_the_end(nodes: Nodes) -> None:
    nobody = closed_address()
    # A node with a short timeout may have given up before a busy machine can ask it for its status.
    patient = nodes.start("n1", seeds=[nobody])
    await patient.says(f"not in the run yet ({nobody}: Connection refused")
    assert "no node in --seeds has accepted it" in (await patient.up()).problem
    node = nodes.start("n0", "--join-timeout=8", seeds=[nobody])
    assert await node.ended() == JOIN
    last = node.last_error()
    assert f"{nobody}: Connection refused" in last
    assert "--join-timeout" in last
    assert node.text().count("gives up after 8 s (--join-timeout)") == 1, "said once, not at every attempt"
    assert "Traceback" not in node.text()


@pytest.mark.slow
async def test_seeds_that_are_no_nodes_are_given_up(nodes: Nodes) -> None:
    greetings = [b"", bytes(range(256)), b"HTTP/1.1 400 Bad Request\r\n\r\n"]
    async with contextlib.AsyncExitStack() as stack:
        seeds = [await stack.enter_async_context(_listener(greeting)) for greeting in greetings]
        group = [nodes.start(f"n{number}", "--join-timeout=3", seeds=[seed]) for number, seed in enumerate(seeds)]
        for node, seed in zip(group, seeds, strict=True):
            assert await node.ended() == JOIN
            assert f"not in the run yet ({seed}: " in node.text()
            assert seed in node.last_error()


@pytest.mark.parametrize("option", ["--listen", "--http"])
async def test_a_busy_port_is_named(nodes: Nodes, option: str) -> None:
    async with _listener(b"") as address:
        node = nodes.start("n0", f"{option}={address}")
        assert await node.ended() == BIND

    assert address in node.last_error()
    assert option in node.last_error()
    assert option == "--http" or len(node.text().splitlines()) == 2, node.text()


@pytest.mark.parametrize(
    ("script", "code", "said", "starts"),
    [
        (["no/such.py"], CONFIG, ["no/such.py does not exist"], 0),
        (trainer("--never-join"), TRAINER, ["adpsgd_node.join(model, optimizer)", "--auto"], 1),
        (trainer("--dataset-size=0"), CONFIG, ["dataset_size=len(data)", "loader = node.loader(loader)"], 1),
    ],
    ids=["missing", "never joins", "epochs of unknown length"],
)
async def test_a_script_that_cannot_train_is_told_why_and_not_started_again(
    nodes: Nodes, script: list[str], code: int, said: list[str], starts: int
) -> None:
    node = nodes.start("n0", "--epochs=1", script=script)

    assert await node.ended() == code
    assert all(words in node.last_error() for words in said), node.last_error()
    assert node.text().count("script started") == starts


async def test_a_script_that_fails_is_restarted_and_its_exit_code_passed_on(nodes: Nodes) -> None:
    script = nodes.folder / "fails.py"
    script.write_text("import sys\nprint('trying')\nsys.exit(41)\n")
    node = nodes.start("n0", "--max-restarts=1", script=[str(script)])
    assert await node.ended() == 41
    assert node.text().count("[n0] trying") == 2
    assert "status 41" in node.last_error()
    assert "--max-restarts" in node.last_error()


async def test_an_unknown_key_is_refused_with_the_nearest_known_one(nodes: Nodes) -> None:
    settings = nodes.folder / "node.toml"
    settings.write_text('[network]\nmembrship = "local"\n')
    node = nodes.start("n0", f"--config={settings}")
    assert await node.ended() == CONFIG
    assert f"unknown setting network.membrship in {settings}: did you mean network.membership?" in node.last_error()
    other = nodes.start("n1", environment={"ADPSGD_EPOCS": "3"})
    assert await other.ended() == CONFIG
    assert "did you mean ADPSGD_EPOCHS?" in other.last_error()


async def test_an_output_folder_that_cannot_be_made_is_refused_before_training(nodes: Nodes) -> None:
    (nodes.folder / "file").write_text("in the way")
    node = nodes.start("n0", f"--output={nodes.folder / 'file' / 'out'}")
    assert await node.ended() == CONFIG
    assert str(nodes.folder / "file" / "out") in node.last_error()
    assert "--output" in node.last_error()
    assert not node.events("joined")


async def test_a_model_that_cannot_be_written_is_not_lost_while_restarts_last(nodes: Nodes) -> None:
    """The parameters stay in the model buffer, so a later life of the script can write them."""
    node = nodes.start("n0", "--epochs=1", "--max-restarts=2", script=trainer("--hold-at=20"))
    await node.training()
    _put_in_the_way(node.model.parent)
    (node.folder / "script.jsonl.go").touch()
    await node.says("cannot write the model to")
    node.model.parent.unlink()
    assert await node.ended() == 0, node.text()
    assert node.model.exists()
    assert [entry["resumed"] for entry in node.events("joined")] == [False, True]
    assert {entry["pid"] for entry in node.events("step")} == {node.events("joined")[0]["pid"]}


def _put_in_the_way(folder: Path) -> None:
    """Make `folder` impossible to write to, even for root."""
    shutil.rmtree(folder)
    folder.write_text("in the way")


@contextlib.asynccontextmanager
async def _listener(greeting: bytes) -> AsyncIterator[str]:
    """Listen on a port, say `greeting` to whoever comes, and nothing else."""
    held: list[asyncio.StreamWriter] = []

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        held.append(writer)
        writer.write(greeting)

    server = await asyncio.start_server(greet, "127.0.0.1", 0, family=socket.AF_INET)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        for writer in held:
            writer.close()
        server.close()


async def test_a_mistake_in_a_script_ends_its_node_at_once(nodes: Nodes) -> None:
    script = nodes.folder / "mistaken.py"
    script.write_text("print('trying', flush=True)\nimport no_such_module\n")
    node = nodes.start("a", script=[str(script)])
    assert await node.ended() == 1
    assert node.text().count("[a] trying") == 1
    assert "it is not started again" in node.last_error()
    assert "No module named 'no_such_module'" in node.last_error()


async def test_a_mistake_in_the_first_step_ends_its_node_at_once(nodes: Nodes) -> None:
    script = nodes.folder / "mistaken.py"
    lines = ["import runpy, sys", "trainer = runpy.run_path(sys.argv[1])"]
    lines += ["script = trainer['Script'](trainer['parse'](sys.argv[2:]))", "script.enter()", "None.no_such_name"]
    script.write_text("\n".join(lines))
    node = nodes.start("a", script=[str(script), *trainer()])
    assert await node.ended() == 1
    assert len(node.events("joined")) == 1
    assert "has no attribute 'no_such_name'" in node.last_error()
