"""SIGUSR1 and SIGUSR2 reach the processes that train, if they handle them, and no DataLoader worker."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from adpsgd_node.daemon.script.process_tree import descendants, signal_if_handled, training_processes
from support.patience import on_clock

# Each process forks a worker, starts the given ranks, prints the ids, and ends with its stdin.
PROCESS = """
import json, os, signal, subprocess, sys
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"handled\\n"))
if not (worker := os.fork()):
    os.read(0, 1)
    os._exit(0)
for rank in sys.argv[1:]:
    subprocess.Popen([sys.executable, __file__], env={**os.environ, "LOCAL_RANK": rank})
os.write(1, json.dumps([os.environ.get("LOCAL_RANK", "script"), [os.getpid(), worker]]).encode() + b"\\n")
os.read(0, 1)
"""


@pytest.fixture
def start(tmp_path):
    started = []

    def start(*ranks):
        (tmp_path / "process.py").write_text(PROCESS)
        environment = {name: value for name, value in os.environ.items() if name != "LOCAL_RANK"}
        command = [sys.executable, tmp_path / "process.py", *ranks]
        started.append(script := subprocess.Popen(command, stdin=-1, stdout=-1, env=environment))
        return script, dict(json.loads(script.stdout.readline()) for _ in range(1 + len(ranks)))

    yield start
    for script in started:
        script.communicate(timeout=on_clock(30))


def test_script_and_the_ranks_that_it_starts_train_but_their_workers_do_not(start) -> None:
    script, ids = start("1", "2")
    assert training_processes(script.pid, launched=False) == {pid for pid, _ in ids.values()}
    assert {*descendants(script.pid), script.pid} == {pid for both in ids.values() for pid in both}


def test_ranks_of_a_launcher_train_but_the_launcher_does_not(start) -> None:
    script, ids = start("0", "1")
    found = training_processes(script.pid, launched=True)
    assert found >= {ids["0"][0], ids["1"][0]}
    assert found.isdisjoint({script.pid, ids["0"][1], ids["1"][1]})


def test_signal_is_sent_only_to_a_process_that_survives_it(start) -> None:
    script, _ = start()
    assert not signal_if_handled(script.pid, signal.SIGUSR2)
    assert signal_if_handled(script.pid, signal.SIGUSR1)
    assert script.stdout.readline() == b"handled\n"
    assert signal_if_handled(script.pid, signal.SIGPIPE), "Python ignores it"
    script.stdin.write(b"xx")
    script.stdin.flush()
    assert script.wait(on_clock(30)) == 0
    assert not signal_if_handled(script.pid, signal.SIGUSR1)
