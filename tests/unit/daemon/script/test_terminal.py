"""The script reads from the terminal of its node, under the job control of a real shell."""

from __future__ import annotations

import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from support.patience import Patience
from support.terminal import Terminal

pytestmark = pytest.mark.extended

# The parts of a node that run its script.
NODE = """
import asyncio, os, signal, sys
from adpsgd_node.daemon.script.script import Script
from adpsgd_node.daemon.script.script_output import NamedSink
from adpsgd_node.daemon.script.supervise import Supervisor, SupervisorConfig
from adpsgd_node.daemon.script.terminal import size_variables
from adpsgd_node.telemetry.output import LineWriter

async def main():
    writer = LineWriter(sys.stdout.buffer, sys.stderr.buffer)
    sink = NamedSink("a", writer)
    script = Script.of(("script.py",))
    supervisor = Supervisor(
        script.unchanged("run") if "--auto" in sys.argv else script,
        sink,
        lambda _: None,
        environment={**os.environ, **size_variables(sink.prefix_columns)},
        config=SupervisorConfig(max_restarts=0, terminal=True),
    )
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, supervisor.kill)
    exited = await supervisor.run(lambda: 0)
    writer.close(10)
    print("the script", exited, exited.error)

asyncio.run(main())
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that starts a script's node in a shell, and returns the terminal."""
    (tmp_path / "node.py").write_text(NODE)
    # dash does not edit lines, and so leaves the terminal's modes as the node has left them.
    with Terminal(["sh", "-i"], columns=100, cwd=str(tmp_path)) as terminal:

        def run(script, rest=""):
            (tmp_path / "script.py").write_text(script)
            terminal.type(f"{shlex.quote(sys.executable)} node.py {rest}\n")
            return terminal

        yield run


def test_prompts_appear_before_the_answers_and_the_answers_arrive(run) -> None:
    terminal = run("answer = input('overwrite? ')\nbreakpoint()\nprint('got', answer)")
    terminal.until("[a] overwrite? ")
    terminal.type("yes\n")
    terminal.until("(Pdb) ")
    terminal.type("p answer.upper()\n")
    terminal.until("'YES'")
    terminal.type("c\n")
    terminal.until("exited with status 0")
    assert "got yes" in terminal.text
    assert terminal.text.count("overwrite?") == 1


def test_script_learns_the_size_of_the_terminal(run) -> None:
    sizes = "os.popen('stty size').read().split(), tuple(os.get_terminal_size()), tuple(shutil.get_terminal_size())"
    terminal = run(f"import os, shutil\nprint({sizes})", "--auto")
    terminal.until("the script exited")
    assert "['40', '100'] (100, 40) (96, 40)" in terminal.text


def test_background_job_leaves_the_terminal_to_the_shell(run) -> None:
    run("input()", "&").until("EOFError: EOF when reading a line")


def test_ctrl_c_reaches_only_the_node_and_the_echo_is_restored(run) -> None:
    terminal = run("import getpass\ngetpass.getpass('token: ')")
    terminal.until("token: ")
    terminal.type("\x03")
    terminal.until("was ended by SIGKILL")
    assert "KeyboardInterrupt" not in terminal.text
    terminal.type("stty -a; echo over$?\n")
    terminal.until("over0")
    assert " echo echoe" in terminal.text


def test_ctrl_z_stops_the_script_too_so_that_the_shell_gets_the_input(run) -> None:
    terminal = run("import os\nprint('got', input(f'process {os.getpid()} asks: '))")
    terminal.until(" asks: ")
    status = Path("/proc", re.search(r"process (\d+) asks", terminal.text)[1], "status")

    def until_stopped(stopped):
        patience = Patience(60)
        while ("(stopped)" in status.read_text()) != stopped:
            if patience.is_over():
                raise TimeoutError(status.read_text())
            time.sleep(0.01)

    terminal.type("\x1a")
    terminal.until("Stopped")
    until_stopped(stopped=True)
    terminal.type("fg\n")
    until_stopped(stopped=False)
    terminal.type("yes\n")
    terminal.until("got yes")
