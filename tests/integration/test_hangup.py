"""A closed terminal drains its nodes, unless they were started with nohup."""

from __future__ import annotations

import os
import signal

import pytest

from support.node_process import Nodes

pytestmark = pytest.mark.extended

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


async def test_a_node_whose_terminal_is_closed_drains(nodes: Nodes) -> None:
    (nodes.folder / "terminal.py").write_text(TERMINAL)
    node = nodes.start("n0", program=[str(nodes.folder / "terminal.py")])
    await node.training()
    node.signal(signal.SIGTERM)
    assert await node.ended() == 0, node.text()
    assert list((node.folder / "out" / "checkpoints").glob("0*")), "leaving in good order leaves a checkpoint"


async def test_a_node_started_with_nohup_does_not_mind_a_closed_terminal(nodes: Nodes) -> None:
    (nodes.folder / "nohup.py").write_text(NOHUP)
    node = nodes.start("n0", program=[str(nodes.folder / "nohup.py")])
    status = await node.training()
    for pid in (node.pid, status.trainer_pid):
        os.kill(pid, signal.SIGHUP)
    later = await node.wait_for(lambda s: s.step > status.step + 50, "more steps")
    assert later.trainer_restarts == 0
