"""A script without a daemon starts one as a child; here the child is a stand-in."""

from __future__ import annotations

import json
import os
import shlex
import socket
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.errors import ConfigError, DaemonLostError
from adpsgd_node.trainer import attach, link
from support.fake_daemon import FakeDaemon
from support.joined_script import Training

TESTS = Path(__file__).parents[2]


@pytest.fixture
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace `sys.executable` by a stand-in that records its arguments."""
    stand_in = tmp_path / "python"
    program = shlex.quote(str(TESTS / "support" / "child_daemon.py"))
    stand_in.write_text(
        f'#!/bin/sh\nPYTHONPATH={shlex.quote(str(TESTS))} exec {shlex.quote(sys.executable)} {program} "$@"\n'
    )
    stand_in.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(stand_in))
    monkeypatch.delenv("ADPSGD_TRAINER_FD", raising=False)
    return tmp_path / "record.json"


def gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


def test_a_child_daemon_gets_the_options_as_flags_and_serves_the_run(record: Path) -> None:
    run = Training()
    node = run.join(
        record=record, behave="serve", exchanges_per_step=2, insecure=True, seeds=["a:1", "b:2"],
        advertise=None, edges=[("a", "b"), ("b", "c")], samples=np.int64(5),
    )  # fmt: skip
    run.train()
    assert node.step == 1
    assert node.finish().members == 3
    arguments = json.loads(record.read_text())["arguments"]
    assert arguments[:5] == ["-P", "-m", "adpsgd_cli", "up", "--trainer-fd"]
    assert arguments[6:] == [
        f"--record={record}", "--behave=serve", "--exchanges-per-step=2", "--insecure", "--seeds=a:1,b:2",
        "--edges=a:b,b:c", "--samples=5",
    ]  # fmt: skip


def test_a_child_that_ends_before_it_answers_is_named_with_its_exit_code(record: Path) -> None:
    with pytest.raises(DaemonLostError, match="daemon is gone .exit code 4"):
        Training().join(record=record, behave="exit")


@pytest.mark.parametrize("behave", ["serve", "stubborn"])
def test_an_exception_in_training_ends_the_child_too(
    record: Path, behave: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attach, "STOP_LIMIT_S", 0.2)
    node = Training().join(record=record, behave=behave)
    pid = json.loads(record.read_text())["pid"]
    assert not gone(pid)
    node.detach()
    assert gone(pid)


@pytest.mark.parametrize("option", [{"drain_timeout": "20"}, {"drain_timeout": 20}, {"drain_timeout_s": 20.0}])
def test_a_child_has_the_time_to_leave_that_it_was_given(
    record: Path, option: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attach, "STOP_LIMIT_S", 0.05)
    Training().join(record=record, behave="drain", **option).detach()
    assert record.with_suffix(".left").exists()


def test_an_option_that_is_no_flag_is_named(record: Path) -> None:
    with pytest.raises(ConfigError, match="option seeds of join"):
        Training().join(seeds={"a": 1})
    assert not record.exists()


def test_the_only_process_of_torchrun_leaves_the_descriptor_that_torchrun_has_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, other = socket.socketpair()  # opened by the script under the same number
    server, daemon = socket.socket(socket.AF_UNIX), FakeDaemon()
    server.bind(str(tmp_path / "daemon"))
    server.listen()
    serving = threading.Thread(target=lambda: daemon.serve(server.accept()[0]))
    serving.start()
    monkeypatch.setattr(attach, "_connected", False)
    monkeypatch.setattr(link, "_kept", None)
    environment = {"TORCHELASTIC_RUN_ID": "none", "RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
    daemons = {"ADPSGD_TRAINER_FD": str(own.fileno()), "ADPSGD_TRAINER_SOCKET": str(tmp_path / "daemon")}
    for name, value in {**environment, **daemons}.items():
        monkeypatch.setenv(name, value)
    with own, other, server:
        Training().join().finish()
        own.send(b"x")
        assert other.recv(1) == b"x"
    if left := link.DaemonLink.reuse():
        left.close()
    serving.join(20)
    assert not serving.is_alive()
