"""Composition of settings: order of weight, and errors that name the offender and the nearest right key."""

from __future__ import annotations

import enum
import errno
import os
import stat
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from adpsgd_node.config import child_environment, compose, config_path, runtime_dir, runtime_dirs, trainer_fd
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.setting import SettingError


class Mood(enum.Enum):
    VERY_CALM = enum.auto()
    EAGER = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    steps: int = 1
    wait_s: float = 0.5
    mood: Mood = Mood.VERY_CALM
    limit: float | None = None

    def __post_init__(self) -> None:
        if self.steps < 1:
            raise SettingError("steps", self.steps, "at least 1")


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    name: str = "nobody"
    loud: bool = False
    peers: tuple[str, ...] = ()
    pairs: tuple[tuple[str, str], ...] = ()
    folder: Path | None = None
    pace: Pace = field(default_factory=Pace)


def written(folder: Path, text: str) -> Path:
    path = folder / "node.toml"
    path.write_text(text)
    return path


def test_environment_outweighs_toml_and_flags_outweigh_both(tmp_path: Path) -> None:
    path = written(tmp_path, 'name = "toml"\n[pace]\nsteps = 2\nwait_s = 2\nmood = "eager"\n')
    environ = {"ADPSGD_STEPS": "3", "ADPSGD_WAIT_S": "3.5"}
    config = compose(Config, path, {"steps": "4", "wait_s": None}, environ)
    assert config == Config(name="toml", pace=Pace(steps=4, wait_s=3.5, mood=Mood.EAGER))


def test_text_becomes_the_type_of_its_field() -> None:
    texts = {"LOUD": "yes", "PEERS": "a, b", "PAIRS": "a:b,b:c", "FOLDER": "out", "LIMIT": "", "MOOD": "Very_Calm"}
    config = compose(Config, None, {}, {f"ADPSGD_{name}": text for name, text in texts.items()})
    assert (config.loud, config.peers, config.pairs) == (True, ("a", "b"), (("a", "b"), ("b", "c")))
    assert (config.folder, config.pace.limit, config.pace.mood) == (Path("out"), None, Mood.VERY_CALM)


def test_toml_arrays_become_tuples(tmp_path: Path) -> None:
    config = compose(Config, written(tmp_path, 'peers = ["a"]\npairs = [["a", "b"]]'), {}, {})
    assert (config.peers, config.pairs) == (("a",), (("a", "b"),))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[pace]\nstep = 1", r"unknown setting pace\.step in .*node\.toml: did you mean pace\.steps\?"),
        ("steps = 1", r"unknown setting steps in .*: did you mean pace\.steps\?"),
        ("[pacce]\nsteps = 1", r"unknown setting pacce.* in .*: did you mean pace"),
        ("zzzzzz = 1", r"unknown setting zzzzzz in .*: known settings are .*pace\.steps"),
        ("pace = 3", r"pace in .* is a section, not a setting: write \[pace\] on a line of its own"),
        ("[pace]\nWait-S = 1", r"unknown setting pace\.Wait-S in .*: did you mean pace\.wait_s\?"),
        ("name = rack1 # mine", r'not valid TOML: .*; text needs quotes: name = "rack1"'),
        ('[pace]\nsteps = "many"', r"steps = 'many': expected a whole number \(set by pace\.steps in .*node\.toml\)"),
        ("[pace]\nsteps = true", r"steps = True: expected a whole number"),
        ("[pace]\nsteps = 1.5", r"steps = 1\.5: expected a whole number"),
        ("loud = 1", r"loud = 1: expected true or false"),
        ("name = 7", r"name = 7: expected text"),
        ("name = ", r"node\.toml is not valid TOML"),
    ],
)
def test_wrong_toml_is_named_with_its_place(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        compose(Config, written(tmp_path, text), {}, {})


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({"ADPSGD_STEP": "1"}, r"unknown setting ADPSGD_STEP in the environment: did you mean ADPSGD_STEPS\?"),
        ({"ADPSGD_WAIT_S": "nan"}, r"wait_s = 'nan': expected a finite number \(set by ADPSGD_WAIT_S\)"),
        ({"ADPSGD_MOOD": "eagre"}, r"mood = 'eagre': expected one of very-calm, eager; did you mean eager\?"),
        ({"ADPSGD_PAIRS": "a:b:c"}, r"pairs = 'a:b:c': expected 2 values joined by a colon"),
        ({"ADPSGD_LOUD": "loud"}, r"loud = 'loud': expected true or false"),
        ({"ADPSGD_STEPS": "0"}, r"steps = 0: expected at least 1 \(set by ADPSGD_STEPS\)"),
    ],
)
def test_wrong_environment_is_named(environ: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        compose(Config, None, {}, environ)


def test_wrong_flag_is_named_as_typed() -> None:
    with pytest.raises(ConfigError, match=r"wait_s = 'soon': expected a finite number \(set by --wait\)"):
        compose(Config, None, {"wait_s": "soon"}, {})


def test_missing_toml_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read the configuration file .*nix\.toml: No such file"):
        compose(Config, tmp_path / "nix.toml", {}, {})


def test_variables_of_kubernetes_services_are_no_settings() -> None:
    environ = {
        "ADPSGD_NODE_SERVICE_HOST": "10.0.0.1",
        "ADPSGD_NODE_SERVICE_PORT": "7400",
        "ADPSGD_NODE_SERVICE_PORT_GRPC": "7400",
        "ADPSGD_NODE_PORT": "tcp://10.0.0.1:7400",
        "ADPSGD_NODE_PORT_7400_TCP": "tcp://10.0.0.1:7400",
        "ADPSGD_NODE_PORT_7400_TCP_ADDR": "10.0.0.1",
    }
    assert compose(Config, None, {}, environ) == Config()
    named_adpsgd = {variable.replace("_NODE", ""): text for variable, text in environ.items()}
    assert compose(Config, None, {}, named_adpsgd) == Config()
    with pytest.raises(ConfigError, match="ADPSGD_HTTP_PORT"):
        compose(Config, None, {}, {"ADPSGD_HTTP_PORT": "7400"})


def test_empty_value_is_the_default_from_wherever_it_comes(tmp_path: Path) -> None:
    path = written(tmp_path, 'name = "toml"\n[pace]\nsteps = ""\n')
    environ = {"ADPSGD_WAIT_S": "", "ADPSGD_LOUD": " ", "ADPSGD_FOLDER": "", "ADPSGD_MOOD": ""}
    assert compose(Config, path, {"name": "", "peers": ""}, environ) == Config()


def test_quotes_and_blanks_around_a_variable_are_not_its_value() -> None:
    environ = {"ADPSGD_NAME": '"a"', "ADPSGD_STEPS": "' 3 '", "ADPSGD_PEERS": '"a, b,"'}
    config = compose(Config, None, {}, environ)
    assert (config.name, config.pace.steps, config.peers) == ("a", 3, ("a", "b"))


def test_tilde_is_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    written(tmp_path, 'folder = "~/out"')
    assert compose(Config, Path("~/node.toml"), {}, {}).folder == tmp_path / "out"
    assert compose(Config, None, {"folder": "~"}, {}).folder == tmp_path
    with pytest.raises(ConfigError, match=r"folder = '~nobody-here/x': expected a path"):
        compose(Config, None, {"folder": "~nobody-here/x"}, {})


def test_variables_that_are_no_settings_are_let_through() -> None:
    assert compose(Config, None, {}, {"ADPSGD_TRAINER_FD": "7", "ADPSGD_CONFIG": "x", "PATH": "/bin"}) == Config()
    assert config_path({"ADPSGD_CONFIG": "node.toml"}) == Path("node.toml")
    assert config_path({}) is None


def test_trainer_descriptor_is_read_and_checked() -> None:
    assert trainer_fd({}) is None
    assert trainer_fd({"ADPSGD_TRAINER_FD": "5"}) == 5
    with pytest.raises(ConfigError, match="ADPSGD_TRAINER_FD = 'five'"):
        trainer_fd({"ADPSGD_TRAINER_FD": "five"})


def test_child_does_not_inherit_settings_meant_for_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ADPSGD_NAME", "parent")
    monkeypatch.setenv("ADPSGD_TRAINER_FD", "3")
    child = child_environment(overrides={"OTHER": "1"})
    assert "ADPSGD_NAME" not in child
    assert "ADPSGD_TRAINER_FD" not in child
    assert child["OTHER"] == "1"
    assert child["PATH"] == os.environ["PATH"]
    kept = child_environment(overrides={"ADPSGD_NAME": "parent", "ADPSGD_TRAINER_FD": "9"})
    assert (kept["ADPSGD_NAME"], kept["ADPSGD_TRAINER_FD"]) == ("parent", "9")


@pytest.fixture
def without_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The runtime folder of a user without a session; the folders of sessions are in `tmp_path / "user"`."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("adpsgd_node.config._SESSIONS", tmp_path / "user")
    return tmp_path / f"adpsgd-node-{os.getuid()}"


def test_runtime_folder_is_private_even_when_it_was_not(tmp_path: Path) -> None:
    environ = {"XDG_RUNTIME_DIR": str(tmp_path)}
    folder = runtime_dir(environ)
    assert folder == tmp_path / "adpsgd-node"
    folder.chmod(0o755)
    assert stat.S_IMODE(runtime_dir(environ).stat().st_mode) == 0o700


def test_runtime_folder_that_is_a_link_is_refused(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "adpsgd-node").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match="belongs to another user or is not a folder"):
        runtime_dir({"XDG_RUNTIME_DIR": str(tmp_path)})


@pytest.mark.parametrize("code", [0, errno.EPERM])
def test_a_folder_that_other_users_could_enter_is_refused(tmp_path, monkeypatch, code) -> None:
    """On vfat and some shares `chmod` fails, or does nothing."""
    (tmp_path / "adpsgd-node").mkdir()
    (tmp_path / "adpsgd-node").chmod(0o755)

    def chmod(*_: object) -> None:
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(Path, "chmod", chmod)
    with pytest.raises(ConfigError, match=r"other users can enter .* to 0700\. Set .* XDG_RUNTIME_DIR"):
        runtime_dir({"XDG_RUNTIME_DIR": str(tmp_path)})


@pytest.mark.parametrize("session", ["over", "/proc/1/nobody's"])
def test_runtime_folder_of_a_session_that_cannot_be_made_is_replaced(tmp_path, without_session, session) -> None:
    (tmp_path / "over").write_text("a file: no folder can be made there")
    environ = {"XDG_RUNTIME_DIR": str(tmp_path / session)}
    assert runtime_dir(environ) == without_session
    assert runtime_dirs(environ) == (without_session,)


def test_daemons_of_every_session_of_a_user_are_looked_for_in_private_folders(tmp_path, without_session) -> None:
    logged_in = {"XDG_RUNTIME_DIR": str(tmp_path / "user" / str(os.getuid()))}
    of_session = runtime_dir(logged_in)
    assert runtime_dir({}) == without_session
    assert runtime_dirs(logged_in) == (of_session, without_session)
    assert runtime_dirs({}) == (without_session, of_session)
    assert runtime_dirs({"XDG_RUNTIME_DIR": str(tmp_path)}) == (tmp_path / "adpsgd-node",), "a chosen one is alone"
    without_session.chmod(0o777)
    assert runtime_dirs(logged_in) == (of_session,)


def test_grpc_lets_the_system_look_up_names(tmp_path: Path) -> None:
    """Only the system takes 0x7f.1 for 127.0.0.1, as only it knows `desk.local`."""
    program = """
from adpsgd_node.config import configure_grpc
configure_grpc()
import concurrent.futures, grpc
server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
port = server.add_insecure_port("127.0.0.1:0")
server.start()
grpc.channel_ready_future(grpc.insecure_channel(f"0x7f.1:{port}", [("grpc.enable_http_proxy", 0)])).result(60)
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    assert subprocess.run([sys.executable, "-c", program], env=environment, cwd=tmp_path, check=False).returncode == 0
