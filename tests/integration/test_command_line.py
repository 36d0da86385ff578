"""What the command line says of a real node, and what a node shows on a terminal, in a pipe and in its log."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.closed_port import closed_address
from support.command import command
from support.node_process import Nodes
from support.patience import on_clock
from support.terminal import Terminal

pytestmark = pytest.mark.extended


FAR = "--samples=1000000000"

BAR = """
import sys, time
for step in range(301):
    print(f"\\r{step:4d}/300 é", end="", file=sys.stderr, flush=True)
    time.sleep(0.001)
print(file=sys.stderr)
print("é" * 30_000)
sys.exit(3)
"""


@pytest.mark.slow
async def test_answers_name_folders_that_hold_wherever_one_asks(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--output=out", "--checkpoints=kept")
    await node.training()
    written = await command(node.runtime, "checkpoint", "n0")
    assert written.returncode == 0, written.stderr
    checkpoint = Path(written.stdout.strip())
    assert checkpoint.parent == node.folder / "kept"
    assert (checkpoint / "manifest.json").exists()
    said = json.loads((await command(node.runtime, "status", "--json")).stdout)
    assert (said["output"], said["checkpoint"]) == (str(node.folder / "out"), str(checkpoint))
    exported = await command(node.runtime, "export")
    assert Path(exported.stdout.strip()).parent == node.folder / "out"
    await node.wait_for(lambda s: s.step > said["step"], "further steps")


@pytest.mark.slow
async def test_a_frozen_daemon_is_said_not_to_answer_and_how_it_goes_on(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR)
    await node.training()
    node.signal(signal.SIGSTOP)
    for asked in ("status", "drain", "checkpoint", "export"):
        ended = await command(node.runtime, asked, "n0")
        assert ended.returncode == 1
        assert "n0 of run test does not answer" in ended.stderr
        assert f"kill -CONT {node.pid}" in ended.stderr
    told = await command(node.runtime, "explain")
    assert told.returncode == 0, told.stderr
    assert told.stdout.startswith("n0 of run test does not answer")
    assert f"kill -CONT {node.pid}" in told.stdout
    other = await command(node.runtime, "status", "n1")
    assert "no node named n1 runs on this machine; these nodes run: n0 (run test, does not answer)" in other.stderr
    node.signal(signal.SIGCONT)
    assert (await command(node.runtime, "status")).returncode == 0


@pytest.mark.slow
async def test_log_and_bandwidth_change_while_the_node_runs(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--log-level=warning")
    await node.training()
    assert " INFO " not in node.text()
    changed = await command(node.runtime, "set", "n0", "--log-level=debug", "--log-format=JSON")
    assert changed.stdout == "n0 of run test logs with level debug and format json\n", changed.stderr
    before = len(node.text())
    bounded = await command(node.runtime, "set", "--max-bandwidth=20MiB")
    assert bounded.stdout == "n0 of run test sends at most 20971520 bytes a second\n", bounded.stderr
    refused = await command(node.runtime, "set", "--max-bandwidth=1000")
    assert refused.returncode == 1
    assert "max_bandwidth = 1000: expected 0 for no limit, or 256 KiB to 1024 GiB" in refused.stderr
    assert (await command(node.runtime, "checkpoint")).returncode == 0
    await node.until(lambda: node.text()[before:].count("\n") > 0, "a line")
    node.signal(signal.SIGTERM)
    await node.ended()
    lines = [json.loads(line) for line in node.text()[before:].splitlines()]
    assert {line["node"] for line in lines} == {"n0"}
    assert any(line["level"] == "DEBUG" for line in lines) or any(line["level"] == "INFO" for line in lines)
    refused = await command(node.runtime, "set", "--log-level=loud")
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


@pytest.mark.slow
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
        timeout=on_clock(100),
        check=True,
    )
    assert shown.stdout.startswith("run test, node n0: training")
    assert shown.stderr == ""


async def test_node_of_another_machine_is_seen_by_its_url(nodes: Nodes) -> None:
    node = nodes.start("n0", FAR, "--log-level=warning")
    address = (await node.training()).http_address
    elsewhere = nodes.start("n1", FAR, runtime="elsewhere")
    await elsewhere.training()
    shown = await command(elsewhere.runtime, "status", f"--url=http://{address}")
    assert shown.stdout.startswith("run test, node n0: training"), shown.stderr
    explained = await command(elsewhere.runtime, "explain", "--url", address)
    assert explained.stdout.startswith("n0 of run test trains"), explained.stderr


async def test_a_checkpoint_that_cannot_be_written_is_told_with_the_reason(nodes: Nodes) -> None:
    node = nodes.start("a", seeds=[closed_address()])  # which let nobody in
    await node.up()

    refused = await command(nodes.runtime, "checkpoint", "a")

    assert refused.returncode == 1
    assert "no model yet" in refused.stderr


@pytest.mark.slow
async def test_commands_find_a_node_whose_session_has_ended(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=1000000000")
    await node.training()
    shutil.rmtree(nodes.runtime)  # as systemd-logind does with /run/user/UID at the last logout
    step = (await node.up()).step
    drained = await command(nodes.runtime, "drain", "n0", cwd=nodes.folder)

    assert drained.returncode == 0, drained.stderr
    assert await node.ended() == UNFINISHED_EXIT_CODE
    assert step > 0
    assert node.text().count("commands such as `adpsgd-node status` work for this node again") == 1


async def test_progress_bar_is_a_few_lines_in_a_log_and_letters_stay_whole(nodes: Nodes) -> None:
    script = nodes.folder / "bar.py"
    script.write_text(BAR)
    node = nodes.start("n0", "--max-restarts=0", script=[str(script)])
    assert await node.ended() == 3
    bars = [line for line in node.text().splitlines() if "/300" in line]
    assert len(bars) <= 3
    assert bars[-1] == "[n0]  300/300 é"
    assert "[n0] " + "é" * 30_000 in node.text().splitlines()
    kept = (node.folder / "out" / "node.log").read_text()
    assert sorted(kept.splitlines()) == sorted(node.text().splitlines())
    shown = await command(node.runtime, "logs")
    assert (shown.returncode, shown.stdout) == (0, kept)


async def test_log_can_be_followed_from_elsewhere_until_the_node_ends(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=1000000000")
    await node.training()
    following = asyncio.create_task(command(node.runtime, "logs", "n0", "--follow", "--tail=1"))
    node.signal(signal.SIGTERM)
    await node.ended()
    shown = await following
    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.splitlines()[-1] == (node.folder / "out" / "node.log").read_text().splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize("no_color", ["", "1"])
def test_on_a_terminal_a_bar_stays_a_bar_and_warnings_have_color(tmp_path: Path, no_color: str) -> None:
    (tmp_path / "bar.py").write_text(BAR)
    up = [sys.executable, "-m", "adpsgd_cli", "up", "--listen=127.0.0.1:0", "--max-restarts=0", "--name=n0", "bar.py"]
    environment = {"XDG_RUNTIME_DIR": str(tmp_path), "NO_COLOR": no_color}
    with Terminal(up, environment=environment, cwd=str(tmp_path)) as terminal:
        assert terminal.ended() == 3
    rows = terminal.rows()
    assert [row for row in rows if "/300" in row] == [" 300/300 é"]
    assert not [row for row in rows if "Waiting for the script" in row], "the live line is gone"
    assert terminal.text.count("/300") > 10  # and many more were drawn in one place
    errors = [row for row in rows if "Error: script" in row]
    assert errors
    assert all(("\x1b[31m" in row) is not bool(no_color) for row in errors)
