"""What the command line says of a real node: also of one that is frozen, and wherever it was started."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

FAR = "--samples=1000000000"


async def ask(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a command as a person does who stands elsewhere."""
    return await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "adpsgd_cli", *arguments],
        env={**os.environ, "XDG_RUNTIME_DIR": str(node.runtime), "COLUMNS": "200"},
        cwd=node.runtime,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


async def test_answers_name_folders_that_hold_wherever_one_asks(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--output=out", "--checkpoints=kept")
    await node.training()
    written = await ask(node, "checkpoint", "n0")
    assert written.returncode == 0, written.stderr
    checkpoint = Path(written.stdout.strip())
    assert checkpoint.parent == node.folder / "kept"
    assert (checkpoint / "manifest.json").exists()
    said = json.loads((await ask(node, "status", "--json")).stdout)
    assert (said["output"], said["checkpoint"]) == (str(node.folder / "out"), str(checkpoint))
    exported = await ask(node, "export")
    assert Path(exported.stdout.strip()).parent == node.folder / "out"


@pytest.mark.slow
async def test_a_frozen_daemon_is_said_not_to_answer_and_how_it_goes_on(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR)
    await node.training()
    node.signal(signal.SIGSTOP)
    for command in ("status", "drain", "checkpoint", "export"):
        ended = await ask(node, command, "n0")
        assert ended.returncode == 1
        assert "n0 of run test does not answer" in ended.stderr
        assert f"kill -CONT {node.pid}" in ended.stderr
    told = await ask(node, "explain")
    assert told.returncode == 0, told.stderr
    assert told.stdout.startswith("n0 of run test does not answer")
    assert f"kill -CONT {node.pid}" in told.stdout
    other = await ask(node, "status", "n1")
    assert "no node named n1 runs on this machine; these nodes run: n0 (run test, does not answer)" in other.stderr
    node.signal(signal.SIGCONT)
    assert (await ask(node, "status")).returncode == 0


async def test_log_and_bandwidth_change_while_the_node_runs(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--log-level=warning")
    await node.training()
    assert " INFO " not in node.text()
    changed = await ask(node, "set", "n0", "--log-level=debug", "--log-format=JSON")
    assert changed.stdout == "n0 of run test logs with level debug and format json\n", changed.stderr
    before = len(node.text())
    bounded = await ask(node, "set", "--max-bandwidth=20MiB")
    assert bounded.stdout == "n0 of run test sends at most 20971520 bytes a second\n", bounded.stderr
    refused = await ask(node, "set", "--max-bandwidth=1000")
    assert refused.returncode == 1
    assert "max_bandwidth = 1000: expected 0 for no limit, or 256KiB to 1024GiB" in refused.stderr
    assert (await ask(node, "checkpoint")).returncode == 0
    await node.until(lambda: node.text()[before:].count("\n") > 0, "a line")
    node.signal(signal.SIGTERM)
    await node.ended()
    lines = [json.loads(line) for line in node.text()[before:].splitlines()]
    assert {line["node"] for line in lines} == {"n0"}
    assert any(line["level"] == "DEBUG" for line in lines) or any(line["level"] == "INFO" for line in lines)
    refused = await ask(node, "set", "--log-level=loud")
    assert refused.returncode == 2
    assert "expected one of debug, info, warning, error" in refused.stderr


async def test_every_line_of_a_json_log_is_an_object_the_scripts_own_too(nodes: Nodes) -> None:
    script = nodes.folder / "says.py"
    script.write_text("import sys\nprint('one \\x1b[1m')\nprint('two', file=sys.stderr)\nsys.exit(3)\n")
    node = nodes.start("n0", "--log-format=json", "--max-restarts=0", script=[str(script)])
    assert await node.ended() == 3
    lines = [json.loads(line) for line in node.text().splitlines()]
    said = {(line["message"], line["fields"]["stream"]) for line in lines if line["component"] == "script output"}
    assert said == {("one \x1b[1m", "stdout"), ("two", "stderr")}
    assert any(line["level"] == "ERROR" for line in lines)


async def test_watching_prints_into_a_pipe_whose_reader_goes(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR)
    await node.training()
    watch = f"{sys.executable} -m adpsgd_cli status --watch | head -n 1"
    shown = await asyncio.to_thread(
        subprocess.run,
        ["/bin/sh", "-c", watch],
        env={**os.environ, "XDG_RUNTIME_DIR": str(node.runtime)},
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    assert shown.stdout.startswith("run test, node n0: training")
    assert shown.stderr == ""


async def test_node_of_another_machine_is_seen_by_its_url(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--log-level=warning")
    address = (await node.training()).http_address
    elsewhere = nodes.start("n1", FAR, runtime="elsewhere")
    await elsewhere.training()
    shown = await ask(elsewhere, "status", f"--url=http://{address}")
    assert shown.stdout.startswith("run test, node n0: training"), shown.stderr
    explained = await ask(elsewhere, "explain", "--url", address)
    assert explained.stdout.startswith("n0 of run test trains"), explained.stderr
