"""`up` finds the script, hands it its arguments untouched, and refuses what cannot run before anything starts."""

from __future__ import annotations

import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from adpsgd_cli.up.command import DEFAULT_SCRIPT, find_script
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.daemon.config.join_token import JoinToken, encode_token
from adpsgd_node.errors import BindError, ConfigError
from adpsgd_node.net.tls.run_key import new_key


@pytest.fixture(autouse=True)
def daemon(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Mock:
    """Stands for `daemon.app.run`, which is called with config, script and the trainer's descriptor."""
    app = Mock(run=Mock(return_value=0))
    monkeypatch.setitem(sys.modules, "adpsgd_node.daemon.app", app)
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("raise SystemExit('must not run here')")
    return app.run


@pytest.mark.parametrize(
    ("typed", "script", "trainer_fd"),
    [
        ("up --name a", DEFAULT_SCRIPT, None),
        ("up --name a train.py --name=b --help -m -- -v", ("train.py", "--name=b", "--help", "-m", "--", "-v"), None),
        ("up --name a -m train --lr 0.1 --name b", ("-m", "train", "--lr", "0.1", "--name", "b"), None),
        ("up --name a -- train.py -v", ("train.py", "-v"), None),
        ("up --name a --trainer-fd 9", None, 9),
        ("run --name a train.py --lr 1", ("train.py", "--lr", "1"), None),
    ],
)
def test_what_follows_the_script_is_the_scripts(cli, daemon, typed, script, trainer_fd) -> None:
    cli(*typed.split())
    daemon.assert_called_once()
    assert daemon.call_args.args[0].name == "a"
    assert daemon.call_args.args[1:3] == (script, trainer_fd)


@pytest.mark.parametrize(
    ("arguments", "unknown"),
    [
        (["train.py", "--epochs", "4711"], "--epochs"),
        (["train.py", "--epochs=4711", "--lr", "0.4711"], "--epochs"),
        (["--name", "a", "train.py", "data 4711", "--samples", "4711", "--stay", "x"], "--samples, --stay"),
        (["-m", "train", "--config", "4711.toml"], "--config"),
    ],
)
def test_option_behind_a_script_that_does_not_know_it_is_pointed_out(cli, daemon, arguments, unknown) -> None:
    cli("up", *arguments)
    (note,) = daemon.call_args.kwargs["notes"]
    assert f"does not seem to know {unknown}." in note
    assert "4711" not in note
    assert daemon.call_args.args[1] == tuple(arguments[2:] if arguments[0] == "--name" else arguments)


@pytest.mark.parametrize(
    ("source", "arguments"),
    [
        ("parser.add_argument('--epochs')", ["--epochs", "3"]),
        ("@dataclass\nclass Arguments:\n    epochs: int\nHfArgumentParser(Arguments)", ["--epochs", "3"]),
        ("def main(output: Path): ...\ntyper.run(main)", ["--output", "x"]),
        ("parser.add_argument('--checkpoint_interval_s')", ["--checkpoint_interval_s", "3"]),
        ("", ["--lr", "3", "epochs", "--", "--epochs", "3"]),
        ("", []),
    ],
)
def test_option_that_the_script_takes_is_passed_on_without_a_word(cli, daemon, source, arguments) -> None:
    Path("train.py").write_text(source)
    cli("up", "train.py", *arguments)
    assert daemon.call_args.args[1] == ("train.py", *arguments)
    assert daemon.call_args.kwargs["notes"] == []


@pytest.mark.parametrize("options", [["--config", "node.toml"], []])
def test_settings_come_from_file_environment_and_options(cli, daemon, monkeypatch, options) -> None:
    Path("node.toml").write_text('name = "file"\nrun = "file"\nseed = 1\n[exchange]\nwindow = 2\n')
    if not options:
        monkeypatch.setenv("ADPSGD_CONFIG", "node.toml")
    monkeypatch.setenv("ADPSGD_RUN", "environment")
    monkeypatch.setenv("ADPSGD_SEED", "2")
    cli("up", *options, "--seed", "3", "--no-insecure", "--codec", "bf16")
    config = daemon.call_args.args[0]
    assert (config.name, config.run, config.seed, config.exchange.window) == ("file", "environment", 3, 2)
    assert config.exchange.codec is CodecChoice.BF16


def test_exit_code_or_error_of_the_daemon_is_passed_on(cli, daemon) -> None:
    daemon.side_effect = [137, BindError("the port is taken")]
    cli("up", code=137)
    assert cli.error("up", code=3) == "adpsgd-node: the port is taken\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nix.py"], "script nix.py does not exist in"),
        (["."], "script . is a folder"),
        (["python", "train.py"], "leave out the word python"),
        ([sys.executable, "train.py"], f"leave out the word {sys.executable}"),
        (["python_train.py"], "script python_train.py does not exist in"),
        (["-m", "nix.nothing"], "no module named nix.nothing"),
        (["-m"], "-m needs the name of a module"),
        (["--window", "99"], "window = 99: expected 1 to 64 (set by --window)"),
        (["--config", "nix.toml"], "cannot read the configuration file nix.toml"),
        (["--windo", "3"], "--window"),
        (["--port", "7400"], "--listen"),
    ],
)
def test_what_cannot_run_is_refused_before_anything_starts(cli, daemon, arguments, message) -> None:
    cli("up", *arguments, code=2)
    assert message in cli.err
    daemon.assert_not_called()


def test_looking_for_a_module_runs_no_code() -> None:
    Path("loud").mkdir()
    for name in ("loud/__init__.py", "loud/train.py"):
        Path(name).write_text("raise SystemExit('imported')")
    assert find_script("loud.train", ["x"], module=True) == ("-m", "loud.train", "x")
    assert find_script(DEFAULT_SCRIPT[1], [], module=True) == DEFAULT_SCRIPT
    for name in ("loud.nix", "loud.train.x"):
        with pytest.raises(ConfigError, match=name):
            find_script(name, [], module=True)


def test_the_command_for_the_next_start_has_the_variables_but_not_fresh_and_shows_no_arguments(
    cli, daemon, monkeypatch
) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("ADPSGD_RUN", "mine")
    cli("up", "--fresh", "--name", "a", "train.py", "--hub_token", "hf_1")
    again, start = daemon.call_args.kwargs["again"], "ADPSGD_RUN=mine adpsgd-node up --name a train.py"
    assert (again.true, again.shown) == (f"{start} --hub_token hf_1", f"{start} <arguments>")


@pytest.mark.parametrize("start", ["--no-stay", "--detach"])
def test_a_token_in_the_command_line_is_passed_on_nowhere(cli, daemon, monkeypatch, start) -> None:
    token = encode_token(JoinToken(keys=(new_key(),), addresses=("192.0.2.1:7400",), settings={}))
    monkeypatch.setattr("adpsgd_cli.up.detach.run_detached", detached := Mock(return_value=0))
    cli("up", start, "--join", token, "--name=a", "--listen=127.0.0.1:0", "train.py", "--epochs=3")
    passed = f"{daemon.call_args} {detached.call_args} {cli.err}"
    assert "--seeds=192.0.2.1:7400" in passed
    assert "other users of this machine can read the token" in passed
    assert token[8:50] not in passed


@pytest.mark.parametrize(
    ("name", "first_line", "mode", "typed"),
    [("train", "#!/usr/bin/env bash", 0o755, "./train"), ("train.sh", "", 0o644, "bash train.sh")],
)
def test_a_shell_script_is_refused_with_what_to_type(tmp_path, monkeypatch, name, first_line, mode, typed) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text(f"{first_line}\npython train.py --rate $RATE\n")
    (tmp_path / name).chmod(mode)
    with pytest.raises(ConfigError, match=f"in place of `python`.* type: {typed}$"):
        find_script(name, (), module=False)
    (tmp_path / name).write_text("#!/bin/sh\n'''exec' python $0\n' '''\nimport litgpt\n")  # as pip writes a command
    assert find_script(name, (), module=False) == (name,)
