"""What a script may import: its own folder comes first, as under plain Python; for our own tasks it does not count."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.daemon.script.script import AUTO, Script


def test_a_task_of_ours_imports_nothing_of_the_working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "argparse.py").write_text("raise RuntimeError('a file of the project was imported')")
    monkeypatch.chdir(tmp_path)
    script = Script.of(("-m", "adpsgd_node.tasks.digits", "--help"))
    done = subprocess.run(script.argv, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert script.hidden_modules() == []


def test_a_module_of_the_user_finds_the_working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs" / "train.py").write_text("import graphlib")
    (tmp_path / "graphlib").mkdir()
    (tmp_path / "graphlib" / "__init__.py").write_text("")
    monkeypatch.chdir(tmp_path)
    script = Script.of(("-m", "jobs.train"))
    assert script.argv == (sys.executable, "-m", "jobs.train")
    assert script.hidden_modules() == [tmp_path / "graphlib" / "__init__.py"]


@pytest.mark.parametrize(
    ("words", "started"),
    [
        ("train.py --lr 1", "AUTO run train.py --lr 1"),
        ("-m jobs.train", "AUTO run -m jobs.train"),
        (
            "-m torch.distributed.run --standalone train.py x.py",
            "-m torch.distributed.run --standalone AUTO run train.py x.py",
        ),
        ("-m torch.distributed.run -m -- jobs.train", "-m torch.distributed.run -- AUTO run -m jobs.train"),
    ],
)
def test_auto_goes_between_launcher_and_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words, started) -> None:
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    assert list(Script.of(tuple(words.split())).unchanged("run").argv[1:]) == started.replace("AUTO", AUTO).split()
