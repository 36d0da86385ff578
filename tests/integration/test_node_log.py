"""What a real node shows on a terminal, in a pipe and in the log that it keeps."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.node_process import NodeProcess, Nodes
from support.terminal import Terminal

pytestmark = pytest.mark.extended

BAR = """
import sys, time
for step in range(301):
    print(f"\\r{step:4d}/300 é", end="", file=sys.stderr, flush=True)
    time.sleep(0.001)
print(file=sys.stderr)
print("é" * 30_000)
sys.exit(3)
"""


def command(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [sys.executable, "-m", "adpsgd_cli", *arguments],
        env={**os.environ, "XDG_RUNTIME_DIR": str(node.runtime)},
        cwd=node.runtime,
        capture_output=True,
        timeout=100,
        check=False,
    )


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
    shown = await asyncio.to_thread(command, node, "logs")
    assert (shown.returncode, shown.stdout.decode()) == (0, kept)


async def test_first_line_names_the_page_and_the_last_the_model(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=3200")
    assert await node.ended() == 0
    said = [line for line in node.text().splitlines() if " n0 " in line]
    address = said[0].partition("node is up at http://")[2].partition("/ ")[0]
    assert address.startswith("127.0.0.1:")
    assert said[-1].endswith(f": training is finished; the model is in {node.model}")
    assert node.model.exists()


async def test_log_can_be_followed_from_elsewhere_until_the_node_ends(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=1000000000")
    await node.training()
    following = asyncio.create_task(asyncio.to_thread(command, node, "logs", "n0", "--follow", "--tail=1"))
    node.signal(signal.SIGTERM)
    await node.ended()
    shown = await following
    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.splitlines()[-1] == (node.folder / "out" / "node.log").read_bytes().splitlines()[-1]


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
