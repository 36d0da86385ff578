"""The script's arguments are stored outside the output folder, and the command in their place runs them."""

from __future__ import annotations

import os
import stat
import subprocess
from pathlib import Path

import pytest

from adpsgd_node.daemon.config.private_folder import PRIVATE_FOLDER, hide_run_from_git, private_folder
from adpsgd_node.daemon.run.command_file import store_command, stored_command
from adpsgd_node.daemon.run.next_commands import StartCommand
from adpsgd_node.text import shell_join

SECRET = "pass 'word'\n$4711"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (project := tmp_path / "my project").mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return project


def stored(output: Path, argument: str = SECRET) -> str:
    output.mkdir(parents=True, exist_ok=True)
    words = ["sh", "-c", 'printf %s "$PWD $RUN $0"', argument]
    return store_command(output.absolute(), StartCommand(f"RUN=mine {shell_join(words)}", "sh <arguments>"))


@pytest.mark.parametrize("output", ["runs/default/a", "out", "."])
def test_the_shown_command_runs_the_true_one_from_any_folder(tmp_path: Path, project: Path, output: str) -> None:
    shown = stored(Path(output))
    assert shown == stored_command(Path(output))
    assert subprocess.check_output(["sh", "-c", shown], cwd="/", text=True) == f"{project} mine {SECRET}"
    (holder,) = (path for path in tmp_path.rglob("*") if path.is_file() and "4711" in path.read_text())
    assert not holder.is_relative_to(project / output)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (holder, holder.parent)] == [0o600, 0o700]


def test_output_folders_of_one_name_keep_their_own_commands() -> None:
    commands = [stored(Path("runs", run, "a"), run) for run in ("first", "second")]
    assert [subprocess.check_output(["sh", "-c", one]).split()[-1] for one in commands] == [b"first", b"second"]


def test_a_command_without_arguments_is_shown_as_it_is(project: Path) -> None:
    (output := project / "out").mkdir()
    assert store_command(output, StartCommand(*["adpsgd-node up train.py"] * 2)) == "adpsgd-node up train.py"
    assert os.listdir() == ["out"]


def test_a_shell_runs_the_file_from_any_folder_whatever_the_folders_name(project: Path, monkeypatch) -> None:
    (folder := project / "it's $(two) words").mkdir()
    monkeypatch.chdir(folder)
    store_command(folder, StartCommand("pwd", "pwd"))
    assert subprocess.check_output(["sh", folder / "command.txt"], cwd="/", text=True) == f"{folder}\n"
    monkeypatch.chdir("/")
    assert subprocess.check_output(["sh", "-c", stored_command(folder)], text=True) == f"{folder}\n"


def test_arguments_that_cannot_be_stored_privately_are_not_stored() -> None:
    Path(PRIVATE_FOLDER).touch()
    assert stored(Path("out")) == stored_command(Path("out")) == "sh <arguments>"


def test_the_private_folder_is_in_no_folder_of_all_users_and_not_above_a_volume(tmp_path, project, monkeypatch) -> None:
    (shared := tmp_path / "shared").mkdir()
    assert private_folder(shared / "out") == shared / PRIVATE_FOLDER
    shared.chmod(0o1777)
    assert private_folder(shared / "out") == project / PRIVATE_FOLDER
    monkeypatch.setattr(os.path, "ismount", lambda path: path in (tmp_path / "volume", project))
    assert private_folder(tmp_path / "volume") == project / PRIVATE_FOLDER
    assert private_folder(project) == tmp_path / "home" / PRIVATE_FOLDER


def test_the_nodes_of_all_gpus_keep_their_secrets_outside_the_folder_that_the_user_has_named(project: Path) -> None:
    assert private_folder(Path("out/host-gpu1")) == private_folder(Path("out")) == project / PRIVATE_FOLDER


def test_git_takes_the_users_files_but_none_of_a_run(project: Path) -> None:
    for output in (project / "runs/default/a", project / "runs/tensorboard/mine"):
        output.mkdir(parents=True)
        hide_run_from_git(output, "default")
        stored(output)
    subprocess.run(["git", "init", "-q"], check=True)
    added = subprocess.check_output(["git", "add", "--dry-run", "."], text=True)
    assert added == "add 'runs/tensorboard/mine/command.txt'\n"
