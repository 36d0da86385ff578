"""`init` writes settings that `up` takes, asks what it must, and overwrites nothing unasked."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.net.tls.run_key import read_keys
from support.terminal import Terminal


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("adpsgd_cli.init.own_address", lambda: "192.0.2.7")
    return tmp_path


def test_two_machines_end_up_in_one_run_with_one_key(folder: Path, cli, monkeypatch) -> None:
    cli("init", "--run=mine", "--samples=200k", "-y")
    first = compose(NodeConfig, folder / "node.toml", {}, {})
    (folder / "other").mkdir()
    (folder / "other/run.key").write_bytes(first.network.key_file.read_bytes())  # as scp does
    monkeypatch.chdir(folder / "other")
    assert "adpsgd-node up --config node.toml --invite --auto train.py" in cli.out
    cli("init", "--run=mine", "--seeds=192.0.2.7:7400", "--name=b", "--address=gpu-b:7500")
    second = compose(NodeConfig, folder / "other/node.toml", {}, {})
    assert (first.run, first.target.samples, first.network.advertise) == ("mine", 200_000, "192.0.2.7:7400")
    assert (second.run, second.name, second.network.seeds) == ("mine", "b", ("192.0.2.7:7400",))
    assert (second.network.listen, second.network.advertise) == ("0.0.0.0:7500", "gpu-b:7500")
    assert read_keys(first.network.key_file)[0].fingerprint == read_keys(second.network.key_file)[0].fingerprint


def test_nodes_of_one_machine_need_no_key(folder: Path, cli) -> None:
    cli("init", "--local")
    (joining,) = (line.strip() for line in cli.out.splitlines() if "adpsgd-node init" in line)
    cli("init", *shlex.split(joining)[2:])
    first, second = (compose(NodeConfig, folder / name, {}, {}) for name in ("node.toml", "second.toml"))
    assert second.network.seeds == (first.network.listen,)
    assert second.network.listen != first.network.listen
    assert second.name != first.name
    assert not list(folder.rglob("*.key"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--seeds=gpu-a:7400"], "run.key does not exist: copy the run's key to this file"),
        (["--run=a b"], "run = 'a b': expected"),
        (["--samples=0"], "samples = 0: expected"),
        (["--address=a:b:c"], "address = "),
    ],
)
def test_what_does_not_fit_is_said_and_nothing_is_written(
    folder: Path, cli, arguments: list[str], message: str
) -> None:
    assert message in cli.error("init", *arguments)
    assert not list(folder.iterdir())


@pytest.mark.parametrize(
    ("address", "advertised"),
    [
        ("gpu-a", "gpu-a:7400"),
        ("gpu-a:1", "gpu-a:1"),
        ("::2", "[::2]:7400"),
        ("[::2]", "[::2]:7400"),
        ("[::2]:9", "[::2]:9"),
    ],
)
def test_port_may_be_left_out(folder: Path, cli, address: str, advertised: str) -> None:
    cli("init", f"--address={address}")
    assert compose(NodeConfig, folder / "node.toml", {}, {}).network.advertise == advertised


def test_existing_file_is_kept_unless_told(folder: Path, cli) -> None:
    (folder / "node.toml").write_text("mine")
    assert "node.toml exists" in cli.error("init")
    assert (folder / "node.toml").read_text() == "mine"
    cli("init", "--force")
    key = (path := folder / "runs/.adpsgd-private/run.key").read_bytes()
    cli("init", "--force")
    assert path.read_bytes() == key


def test_person_is_asked_and_may_take_what_is_proposed(folder: Path) -> None:
    with Terminal([sys.executable, "-m", "adpsgd_cli", "init"], cwd=str(folder)) as terminal:
        for question, answer in (
            ("Name of the run", "mine"),
            ("on other machines?", ""),
            ("reach this one", "gpu-a"),
            ("Nodes to join", ""),
            ("Name of this node", "a"),
            ("Samples", ""),
        ):
            terminal.until(question)
            terminal.type(answer + "\n")
        assert terminal.ended() == 0
    config = compose(NodeConfig, folder / "node.toml", {}, {})
    assert (config.run, config.name, config.network.advertise) == ("mine", "a", "gpu-a:7400")
    with Terminal([sys.executable, "-m", "adpsgd_cli", "init"], cwd=str(folder)) as terminal:
        terminal.until("Overwrite it?")
        terminal.type("\n")
        assert terminal.ended() == 1
        assert "nothing was written" in terminal.text
