"""Signals and a closed terminal end a node in order, a second signal at once; no process outlives its node."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.closed_port import closed_address
from support.http_page import page
from support.node_process import TRAINER, NodeProcess, Nodes, state_of, trainer

STUBBORN = """
import signal, sys, runpy
signal.signal(signal.SIGTERM, signal.SIG_IGN)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Handles SIGTERM by going on until `should_stop`."""

STUCK = (
    STUBBORN
    + """
while True:
    signal.pause()
"""
)

TERMINAL = """
import contextlib, os, pty, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # as in a new terminal, also where the tests themselves run under nohup
child, terminal = pty.fork()
if not child:
    os.execv(sys.executable, [sys.executable, "-m", "adpsgd_cli", *sys.argv[1:]])
closing = []
signal.signal(signal.SIGTERM, lambda *_: (closing.append(1), os.close(terminal)))
with contextlib.suppress(OSError):  # the terminal is closed, or its other end is
    while text := os.read(terminal, 4096):
        os.write(1, text)
code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
sys.exit(code if code >= 0 else 128 - code)
"""
"""A terminal with a node in it: SIGTERM closes the window."""

NOHUP = """
import os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_IGN)
os.execv(sys.executable, [sys.executable, "-m", "adpsgd_cli", *sys.argv[1:]])
"""

SPAWNS = """
import json, os, subprocess, sys
server = [sys.executable, "-c", "import time; time.sleep(1000)"]
apart = subprocess.Popen(server, start_new_session=True)
beside = subprocess.Popen(server, process_group=0)
with open("processes.new", "w") as file:
    json.dump([os.getpid(), apart.pid, beside.pid], file)
os.rename("processes.new", "processes")
"""
"""Starts what a script may: a server in a session of its own, and a process in a group of its own."""

LOADS = SPAWNS + "import time; time.sleep(1000)\n"
"""Loads its data for so long that it has not joined yet."""

TRAINS = SPAWNS + "import runpy\nsys.argv = sys.argv[1:]\nrunpy.run_path(sys.argv[0], run_name='__main__')\n"

LONG_STEP = (
    SPAWNS
    + """
import runpy, time
trainer = runpy.run_path(sys.argv[1])
class Busy(trainer["Script"]):
    def _misbehave(self, done):
        if done == 3:
            self.note("busy")
            time.sleep(1000)  # the script is busy
script = Busy(trainer["parse"](sys.argv[2:]))
script.enter()
script.train()
"""
)


async def _start(nodes: Nodes, text: str, *arguments: str) -> tuple[NodeProcess, list[int]]:
    """Start a node with this script; returns the ids of the script and of what it has started."""
    path = nodes.folder / "script.py"
    path.write_text(text)
    node = nodes.start("n0", script=[str(path), *arguments])
    await node.until((node.folder / "processes").exists, "what the script starts")
    processes: list[int] = json.loads((node.folder / "processes").read_text())
    assert all(map(_lives, processes))
    return node, processes


def _lives(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


async def test_sigterm_ends_a_node_in_order_and_the_others_tell_it_from_one_that_failed(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--epochs=1000"])
    script = (await second.training()).trainer_pid
    seeds = [(await first.sees("n1", MemberState.ALIVE)).self_member.address]

    second.signal(signal.SIGTERM)

    assert await second.ended() == UNFINISHED_EXIT_CODE, second.text()
    status = await first.wait_for(lambda s: state_of(s, "n1") is not MemberState.ALIVE, "n1 being gone")
    assert state_of(status, "n1") is MemberState.LEFT
    assert status.unsettled == 0
    assert not _lives(script)
    assert not second.socket.exists()
    assert "this node ends while it averages" not in second.text()
    assert second.text().rpartition(" progress: ")[2].startswith(f"step {second.events('step')[-1]['step']} of ")
    await first.wait_for(lambda s: s.step > status.step, "steps of the one that is left")

    failing = nodes.start("n2", "--max-restarts=0", script=trainer("--raise-at=20"), seeds=seeds)
    assert await failing.ended() == 1
    status = await first.sees("n2", MemberState.LEFT)
    assert [entry.member.name for entry in status.members if entry.member.failed] == ["n2"]
    metrics = await page(status.http_address, "/metrics")
    assert 'adpsgd_members{state="failed"} 1.0' in metrics
    assert 'adpsgd_members{state="left"} 1.0' in metrics


async def test_a_signal_ends_a_node_that_waits_for_its_seeds(nodes: Nodes) -> None:
    node = nodes.start("n0", seeds=[closed_address()])
    await node.says("not in the run yet")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "Traceback" not in node.text()


@pytest.mark.slow
async def test_a_script_whose_run_is_over_writes_its_model_although_the_node_leaves(nodes: Nodes) -> None:
    scripts = {"n1": ["--steps-per-s=0.01"]}  # still in its second step when the others are done
    first, _ = await nodes.start_together("n0", "n1", options=["--samples=400"], scripts=scripts)
    await first.wait_for(lambda s: s.self_member.phase is Phase.SETTLING, "the end of its part")
    first.signal(signal.SIGTERM)
    assert await first.ended() == UNFINISHED_EXIT_CODE, "the script was stopped, so it has to run once more"
    assert first.model.exists()


async def test_a_script_that_handles_sigterm_writes_no_model_that_is_half_trained(nodes: Nodes) -> None:
    (nodes.folder / "stubborn.py").write_text(STUBBORN)
    node = nodes.start("n0", script=[str(nodes.folder / "stubborn.py"), *trainer()])
    await node.training()
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert node.events("left")
    assert not node.model.exists()


async def test_a_second_signal_ends_a_node_and_its_script_at_once(nodes: Nodes) -> None:
    (nodes.folder / "stuck.py").write_text(STUCK)
    node = nodes.start("n0", script=[str(nodes.folder / "stuck.py"), *trainer()])
    script = (await node.training()).trainer_pid
    node.signal(signal.SIGTERM)
    await node.until(lambda: node.events("left"), "the end of its loop")
    assert node.process.poll() is None
    node.signal(signal.SIGTERM)
    assert await node.ended() == 128 + signal.SIGTERM
    await node.until(lambda: not _lives(script), "the end of the script")


async def test_a_shutdown_that_sends_sighup_and_sigterm_does_not_hurry_the_node(nodes: Nodes) -> None:
    gate = nodes.folder / "gate"
    waits = f"import os, time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)"  # keeps the node leaving
    (nodes.folder / "tidy.py").write_text(STUBBORN + waits)
    node = nodes.start("n0", script=[str(nodes.folder / "tidy.py"), *trainer()])
    await node.training()
    node.signal(signal.SIGHUP)
    await node.says("is leaving the run")
    node.signal(signal.SIGTERM)
    gate.touch()
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert list((node.folder / "out" / "checkpoints").glob("0*"))


@pytest.mark.slow
async def test_a_node_whose_terminal_is_closed_drains(nodes: Nodes) -> None:
    (nodes.folder / "terminal.py").write_text(TERMINAL)
    node = nodes.start("n0", program=[str(nodes.folder / "terminal.py")])
    await node.training()
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert list((node.folder / "out" / "checkpoints").glob("0*")), "leaving in good order leaves a checkpoint"


@pytest.mark.slow
async def test_a_node_started_with_nohup_does_not_mind_a_closed_terminal(nodes: Nodes) -> None:
    (nodes.folder / "nohup.py").write_text(NOHUP)
    node = nodes.start("n0", program=[str(nodes.folder / "nohup.py")])
    status = await node.training()
    for pid in (node.pid, status.trainer_pid):
        os.kill(pid, signal.SIGHUP)
    later = await node.wait_for(lambda s: s.step > status.step + 50, "more steps")
    assert later.trainer_restarts == 0


async def test_a_script_whose_daemon_is_killed_before_it_joined_ends_with_all_it_started(nodes: Nodes) -> None:
    node, processes = await _start(nodes, LOADS)
    node.signal(signal.SIGKILL)
    await node.until(lambda: not any(map(_lives, processes)), "the end of the script and its processes")


async def test_all_that_a_script_started_ends_with_it(nodes: Nodes) -> None:
    node, processes = await _start(nodes, TRAINS, *trainer("--max-steps=20", "--steps-per-s=200"))
    assert await node.ended() == 0, node.text()
    assert not any(map(_lives, processes))


async def test_all_that_a_script_started_ends_when_its_node_is_drained(nodes: Nodes) -> None:
    node, processes = await _start(nodes, TRAINS, *trainer())
    await node.training()
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert not any(map(_lives, processes))


@pytest.mark.slow
@pytest.mark.campaign
async def test_a_script_in_a_long_step_ends_some_time_after_its_daemon_was_killed(nodes: Nodes) -> None:
    node, processes = await _start(nodes, LONG_STEP, str(TRAINER), *trainer()[1:])
    await node.until(lambda: node.events("busy"), "the long step")
    node.signal(signal.SIGKILL)
    await node.until(lambda: not any(map(_lives, processes)), "the end of the script and its processes")
