"""`up` finds the script, hands it its arguments untouched, and refuses what cannot run before anything starts."""

from __future__ import annotations

import sys
import types
from collections.abc import Sequence
from pathlib import Path

import pytest

from adpsgd_cli.main import main
from adpsgd_cli.up.command import DEFAULT_SCRIPT, find_script
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import BindError, ConfigError

Call = tuple[NodeConfig, tuple[str, ...] | None, int | None]


class RecordingDaemon(types.ModuleType):
    """Stands where `daemon.app` does: notes what it is asked to run, and ends as told."""

    def __init__(self) -> None:
        super().__init__("adpsgd_node.daemon.app")
        self.calls: list[Call] = []
        self.notes: list[str] = []
        self.outcome: int | Exception = 0

    def run(
        self,
        config: NodeConfig,
        script: tuple[str, ...] | None,
        trainer_fd: int | None,
        notes: Sequence[str],
        *,
        invites: bool,
    ) -> int:
        self.calls.append((config, script, trainer_fd))
        self.notes += notes
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> RecordingDaemon:
    stand_in = RecordingDaemon()
    monkeypatch.setitem(sys.modules, "adpsgd_node.daemon.app", stand_in)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("raise SystemExit('must not run here')")
    return stand_in


def up(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    """Run the command line; returns its exit code."""
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "up", *arguments])
    with pytest.raises(SystemExit) as ended:
        main()
    assert isinstance(ended.value.code, int)
    return ended.value.code


def test_without_script_the_digits_task_runs(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    assert up(monkeypatch, "--name", "a") == 0
    ((config, script, trainer_fd),) = daemon.calls
    assert (config.name, script, trainer_fd) == ("a", DEFAULT_SCRIPT, None)


def test_what_follows_the_script_is_the_scripts(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    up(monkeypatch, "--codec", "bf16", "train.py", "--codec", "own", "--help", "-m", "x", "--", "-v")
    ((config, script, _),) = daemon.calls
    assert config.exchange.codec is CodecChoice.BF16
    assert script == ("train.py", "--codec", "own", "--help", "-m", "x", "--", "-v")


def test_what_follows_a_module_is_the_modules(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    up(monkeypatch, "-m", "train", "--lr", "0.1", "--name", "own")
    ((config, script, _),) = daemon.calls
    assert script == ("-m", "train", "--lr", "0.1", "--name", "own")
    assert config.name != "own"


@pytest.mark.parametrize(
    ("arguments", "command"),
    [
        (["train.py", "--epochs", "3"], "adpsgd-node up --epochs 3 train.py"),
        (["train.py", "--epochs=3", "--lr", "0.1"], "adpsgd-node up --epochs=3 train.py --lr 0.1"),
        (
            ["--name", "a", "train.py", "data dir", "--samples", "9", "--stay", "x"],
            "adpsgd-node up --samples 9 --stay --name a train.py 'data dir' x",
        ),
        (["-m", "train", "--config", "node.toml"], "adpsgd-node up --config node.toml -m train"),
    ],
)
def test_option_behind_a_script_that_does_not_know_it_is_pointed_out(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, arguments: list[str], command: str
) -> None:
    up(monkeypatch, *arguments)
    (note,) = daemon.notes
    assert note.endswith(f"type: {command}")
    assert daemon.calls[0][1] == tuple(arguments[2:] if arguments[0] == "--name" else arguments)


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
def test_option_that_the_script_takes_is_passed_on_without_a_word(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str, arguments: list[str]
) -> None:
    (tmp_path / "train.py").write_text(source)
    up(monkeypatch, "train.py", *arguments)
    assert daemon.notes == []
    assert daemon.calls[0][1] == ("train.py", *arguments)


def test_double_dash_ends_the_options(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    up(monkeypatch, "--", "train.py", "-v")
    assert daemon.calls[0][1] == ("train.py", "-v")


def test_daemon_started_by_a_trainer_runs_no_script(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    up(monkeypatch, "--trainer-fd", "9")
    assert daemon.calls[0][1:] == (None, 9)


def test_settings_come_from_file_environment_and_options(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "node.toml").write_text('name = "file"\nrun = "file"\nseed = 1\n[exchange]\nwindow = 2\n')
    monkeypatch.setenv("ADPSGD_RUN", "environment")
    monkeypatch.setenv("ADPSGD_SEED", "2")
    up(monkeypatch, "--config", "node.toml", "--seed", "3", "--no-insecure")
    config = daemon.calls[0][0]
    assert (config.name, config.run, config.seed, config.exchange.window) == ("file", "environment", 3, 2)


def test_the_environment_may_name_the_file(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "node.toml").write_text('name = "file"\n')
    monkeypatch.setenv("ADPSGD_CONFIG", str(tmp_path / "node.toml"))
    up(monkeypatch)
    assert daemon.calls[0][0].name == "file"


def test_exit_code_of_the_daemon_is_passed_on(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    daemon.outcome = 137
    assert up(monkeypatch) == 137


def test_error_is_one_line_with_its_own_exit_code(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    daemon.outcome = BindError("127.0.0.1:7400 is taken: choose another with --listen")
    assert up(monkeypatch) == 3
    assert capsys.readouterr().err == "adpsgd-node: 127.0.0.1:7400 is taken: choose another with --listen\n"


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
    ],
)
def test_what_cannot_run_is_refused_before_anything_starts(
    daemon: RecordingDaemon,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    message: str,
) -> None:
    assert up(monkeypatch, *arguments) == 2
    assert message in capsys.readouterr().err
    assert daemon.calls == []


def test_unknown_option_is_refused_with_the_nearest_one(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert up(monkeypatch, "--windo", "3") == 2
    assert "--window" in capsys.readouterr().err
    assert daemon.calls == []


def test_option_by_another_name_is_refused_with_the_right_one(
    daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert up(monkeypatch, "--port", "7400") == 2
    assert "--listen" in capsys.readouterr().err
    assert daemon.calls == []


def test_looking_for_a_module_runs_no_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "loud"
    package.mkdir()
    (package / "__init__.py").write_text("raise SystemExit('imported')")
    (package / "train.py").write_text("raise SystemExit('imported')")
    monkeypatch.chdir(tmp_path)
    assert find_script("loud.train", ["x"], module=True) == ("-m", "loud.train", "x")
    with pytest.raises(ConfigError, match=r"loud\.nix"):
        find_script("loud.nix", [], module=True)
    with pytest.raises(ConfigError, match=r"loud\.train\.x"):
        find_script("loud.train.x", [], module=True)


def test_default_script_exists() -> None:
    assert find_script(DEFAULT_SCRIPT[1], [], module=True) == DEFAULT_SCRIPT


def test_run_is_understood_as_up(daemon: RecordingDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "run", "--name", "a", "train.py", "--lr", "1"])
    with pytest.raises(SystemExit):
        main()
    ((config, script, _),) = daemon.calls
    assert (config.name, script) == ("a", ("train.py", "--lr", "1"))
