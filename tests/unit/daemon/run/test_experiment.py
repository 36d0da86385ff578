"""A start is compared with the previous one by names, and a terminal is asked what to do about a change."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from adpsgd_cli.up import question
from adpsgd_node.checkpoint.experiment_file import EXPERIMENT_FILE
from adpsgd_node.checkpoint.folders.run_folder import move_aside
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.config import compose
from adpsgd_node.core.joining.project_code import ProjectCode
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.experiment import Changes, Experiment
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.resume.files.written_files import WrittenFiles
from adpsgd_node.system.source_files import source_digests
from adpsgd_node.wire.code import encode_imported
from adpsgd_node.wire.trainer import Attach

FILES = ("config.json", "net.py", "train.py")
COMMAND = ("train.py", "--fold", "secret-0", "--fast")
OUTPUT = Path("out")


def config(**given: object) -> NodeConfig:
    return compose(NodeConfig, None, {"name": "a", "output": OUTPUT, **given}, {})


def join(command=COMMAND, *, trained: int = 100, files=FILES) -> tuple[int, list[str]]:
    """Join with a script that sets no seed; return the number of edits, and the warnings and notices."""
    code = ProjectCode(script="train.py", files=source_digests(((name, Path(name)) for name in files), 9))
    paths = tuple(os.fsencode(os.path.abspath(name)) for name in sorted(files))
    attach = Attach(pid=1, tensors=(), code=encode_imported(code), code_paths=paths, unseeded=("random",))
    experiment = Experiment(config())
    experiment._log = log = Mock()
    _, edits = experiment.joined(attach, command, trained=trained, finished=False)
    return edits, [call.args[0] for call in (*log.warning.call_args_list, *log.notice.call_args_list)]


@pytest.fixture(autouse=True)
def _stopped_run(tmp_path, monkeypatch) -> None:
    (tmp_path / "job/out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "job")
    for name in FILES:
        Path(name).write_text("secret-1")
    assert join(trained=0) == (0, [])


@pytest.mark.parametrize("name", FILES)
def test_an_edit_is_named_once_without_values_also_after_the_project_was_moved(tmp_path, name: str) -> None:
    (tmp_path / "job").rename(tmp_path / "moved")
    assert Experiment(config()).changes(("train.py", "--fast", "--fold=secret-0")) == Changes()
    Path(name).write_text("secret-2")
    command = ("train.py", "--fold", "secret-3", "--fast")
    assert Experiment(config()).changes(command) == Changes((name,), ("--fold",))
    edits, (warning,) = join(command)
    assert (edits, f"({name}, --fold)" in warning, "--fresh" in warning) == (1, True, True)
    assert "secret" not in warning + (OUTPUT / EXPERIMENT_FILE).read_text()
    assert join(command) == (1, [])


def test_a_configuration_file_that_is_added_or_removed_is_an_edit() -> None:
    Path("local.json").write_text("{}")
    edits, (warning,) = join(files=(*FILES, "local.json"))
    assert (edits, "(local.json)" in warning) == (1, True)
    Path("local.json").unlink()
    assert join()[0] == 2
    assert join(files=FILES[1:]) == (2, []), "a file that is there, but is not read again, may be in a cache"


def test_another_script_is_another_command_unless_it_was_only_renamed() -> None:
    Path("copy.py").write_text("secret-1")
    Path("other.py").write_text("pass")
    assert not Experiment(config()).changes(("copy.py", *COMMAND[1:]))
    assert Experiment(config()).changes(("other.py", *COMMAND[1:])) == Changes((), ("other.py in place of train.py",))


@pytest.mark.parametrize(("content", "warnings"), [(None, 0), ('{"version": 2}', 0), ("{", 1)])
def test_a_run_without_a_usable_record_goes_on(content: str | None, warnings: int) -> None:
    (OUTPUT / EXPERIMENT_FILE).unlink()
    if content:
        (OUTPUT / EXPERIMENT_FILE).write_text(content)
    assert Experiment(config()).changes(("train.py",)) is None
    assert len(join(("train.py",))[1]) == warnings


def test_after_a_reset_only_the_repeated_random_numbers_are_reported() -> None:
    move_aside(OUTPUT, OUTPUT / "checkpoints")
    _, (notice,) = join(("train.py",), trained=0)
    assert "draws from random without a seed" in notice
    assert "--run" in notice


@pytest.fixture
def ask(monkeypatch):
    """Return a function that starts `up` with other arguments, and answers each question with the next line."""
    keyboard, terminal = os.openpty()

    def start(*answers: bytes, seeds: str | None = None, finished: bool = False, has_terminal: bool = True) -> bool:
        left = list(answers)
        screen = Mock(write=lambda text: text.endswith("[c/b] ") and os.write(keyboard, left.pop(0)))
        folder = SimpleNamespace(samples=100, is_finished=finished, in_use=False)
        with monkeypatch.context() as patched:
            patched.setattr(sys, "stderr", screen)
            patched.setattr(question, "STDIN", terminal)
            patched.setattr(question, "has_terminal", lambda: has_terminal)
            patched.setattr(question, "folders_of", lambda _: [folder])
            wanted = question.wants_new_run([config(seeds=seeds)], ("train.py",))
        assert not left
        return wanted

    yield start
    os.close(keyboard)
    os.close(terminal)


def test_a_terminal_is_asked_until_it_chooses_or_the_time_is_over(ask, monkeypatch) -> None:
    assert ask(b"\n", b"yes\n", b"b\n")
    assert not ask(b"c\n")
    with pytest.raises(AdpsgdError, match="nothing was changed"):
        ask(b"\x04")
    monkeypatch.setattr(question, "ANSWER_LIMIT_S", 0.0)
    assert not ask(b"")


@pytest.mark.parametrize("start", [{"has_terminal": False}, {"seeds": "127.0.0.1:7401"}, {"finished": True}])
def test_no_other_start_is_asked(ask, start: dict) -> None:
    assert not ask(**start)


@pytest.mark.parametrize(("begun_ms", "edits"), [(5, 0), (6, 1)], ids=["same run", "another experiment"])
def test_a_file_that_another_nodes_script_has_written_is_no_edit(begun_ms: int, edits: int) -> None:
    write_run(OUTPUT, RunRecord(run_id=config().run, state=RunState(begun_ms=5)))
    write_run(Path("other"), RunRecord(run_id=config().run, state=RunState(begun_ms=begun_ms)))
    Path("other/checkpoints").mkdir()
    WrittenFiles(Path("other/checkpoints/script-state")).add(os.path.realpath("config.json"), in_training=True)
    Path("config.json").write_text("the state of a Trainer")
    assert join()[0] == edits
