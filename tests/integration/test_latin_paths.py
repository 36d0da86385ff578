"""A node works where a path is not UTF-8, as plain Python does: old archives and shares have names in Latin-1."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import aiohttp
import numpy as np
import pytest
from safetensors.numpy import load_file

from adpsgd_node.daemon.run.command_file import stored_command
from support import keeping_trainer
from support.node_process import COMMAND, PATIENCE_S, NodeProcess, Nodes
from support.release_0_3 import SCRIPTS

pytestmark = pytest.mark.timeout(400)


def latin(name: str) -> str:
    return os.fsdecode(name.encode("latin-1"))


SCRIPT, OUTPUT, RESULTS = latin("übung.py"), latin("Ausgäbe"), latin("Güte")
STRICT = {"PYTHONIOENCODING": "utf-8:strict"}
"""As in the locale of most terminals; the C locale lets Python print any file name."""


def up(nodes: Nodes, name: str, script: str, *words: str, **variables: str) -> NodeProcess:
    """Start a node in its working folder, with a copy of the script under the name `SCRIPT`."""
    folder = nodes.folder / latin("Läufe") / name
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / SCRIPT).exists():
        shutil.copy(script, folder / SCRIPT)
    options = [f"--name={name}", f"--output={OUTPUT}", "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
    variables |= {"XDG_RUNTIME_DIR": str(nodes.runtime), **STRICT}
    process = nodes.fork_daemon(["-m", "adpsgd_cli", "up", *options, *words], [script], folder, variables)
    return NodeProcess(name, "default", folder, nodes.runtime, process)


async def typed(node: NodeProcess, *words: str) -> str:
    """Return the output of a command that succeeds."""
    environment = os.environ | STRICT | {"XDG_RUNTIME_DIR": str(node.runtime), "COLUMNS": "400"}
    done = await asyncio.to_thread(
        subprocess.run, [COMMAND, *words], cwd=node.folder, env=environment, capture_output=True, timeout=PATIENCE_S
    )
    assert done.returncode == 0, (words, done.stderr)
    return os.fsdecode(done.stdout)


async def stop(node: NodeProcess) -> None:
    node.signal(signal.SIGTERM)
    assert await node.ended() == 75, node.text()
    assert "Error" not in node.text()


async def test_an_unchanged_script_is_stopped_and_goes_on_with_its_files(nodes: Nodes) -> None:
    script, words = str(SCRIPTS / "saving.py"), ("--invite", "--auto", SCRIPT, RESULTS)
    node = up(nodes, "a", script, *words, SLOW_EPOCH="4")
    results = node.folder / RESULTS
    await node.until(lambda: (results / "epoch-3.txt").exists() or node.process.poll() is not None, "four epochs")
    status = await node.up()
    assert Path(status.output) == node.folder / OUTPUT
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for page in ("", "status", "explain", "metrics", "readyz"):
            async with session.get(f"http://{status.http_address}/{page}") as answer:
                assert await answer.text("utf-8")
    await stop(node)
    assert "bash " in stored_command(node.folder / OUTPUT)
    best = (results / "best.pt").read_bytes()

    node = up(nodes, "a", script, *words)
    assert await node.ended() == 0, node.text()
    assert "WARNING" not in node.text()
    assert (results / "best.pt").read_bytes() == best
    assert len(json.loads((results / "history.json").read_text())) == 8
    assert (node.folder / OUTPUT / "model.safetensors").exists()


@pytest.mark.slow
async def test_an_edit_of_the_script_is_noticed(nodes: Nodes) -> None:
    script, words = str(SCRIPTS / "saving.py"), ("--auto", SCRIPT, RESULTS)
    node = up(nodes, "a", script, *words, SLOW_EPOCH="1")
    await node.until((node.folder / RESULTS / "epoch-0.txt").exists, "an epoch")
    await stop(node)
    (node.folder / SCRIPT).write_text((node.folder / SCRIPT).read_text().replace("0.001", "0.002"))
    node = up(nodes, "a", script, *words)
    assert await node.ended() == 0, node.text()
    assert "the experiment has changed" in node.text()


@pytest.mark.slow
async def test_commands_work_and_a_restarted_node_ends_with_its_best_model(nodes: Nodes) -> None:
    script, words = keeping_trainer.__file__, ("--invite", "--steps=100000", SCRIPT)
    node = up(nodes, "a", script, *words, SLOW="1")
    await node.says("evaluated, kept: True")
    assert Path((await typed(node, "checkpoint")).strip()).parent == node.folder / OUTPUT / "checkpoints"
    export = node.folder / latin("Gewichte-ä.safetensors")
    assert (await typed(node, "export", f"--output={export}")).strip() == str(export)
    assert Path(json.loads(await typed(node, "status", "--json"))["output"]) == node.folder / OUTPUT
    for command in ("status", "explain", "logs", "invite", "runs", "drain", "explain"):
        await typed(node, command)
    await node.ended()

    node = up(nodes, "a", script, *words)
    await node.training()
    await node.end_run_soon()
    assert await node.ended() == 0, node.text()
    best, final = (load_file(node.folder / OUTPUT / name) for name in ("best.safetensors", "model.safetensors"))
    assert all(np.array_equal(final[name], best[name]) for name in best)
