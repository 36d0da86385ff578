"""A script's child process is refused at its first optimizer step, and is otherwise left alone."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.daemon.script.script import AUTO
from support.patience import on_clock

pytestmark = pytest.mark.extended

# The check needs only torch's step hook, and the real torch would take each process seconds to import.
HOOKS = "hooks = []\nregister_optimizer_step_pre_hook = hooks.append\n"
TRAIN = """
def train():
    from torch.optim.optimizer import hooks
    for hook in hooks:
        hook(None, (), {})
    print("has stepped")
if __name__ == "__main__":
    train()
"""
PARENT = """
import multiprocessing, os, subprocess, sys, time
from adpsgd_node.auto import children
from job import train
if __name__ == "__main__":
    children.watch_children()
    try:
        {}
    finally:
        children.stop_watching()
"""


def run(folder: Path, statements: str) -> subprocess.CompletedProcess[str]:
    """Run a script whose children are watched."""
    (folder / "torch/optim").mkdir(parents=True)
    (folder / "site").mkdir()
    (folder / "tmp").mkdir()
    files = {"torch/__init__.py": "", "torch/optim/optimizer.py": HOOKS, "job.py": TRAIN}
    files |= {"parent.py": PARENT.format(statements), "site/sitecustomize.py": "OWNER = 'user'\n"}
    for name, text in files.items():
        (folder / name).write_text(text)
    variables = {**os.environ, "PYTHONPATH": str(folder / "site"), "TMPDIR": str(folder / "tmp")}
    command = [sys.executable, "parent.py"]
    done = subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, timeout=on_clock(100), check=False
    )
    assert not list((folder / "tmp").glob("adpsgd-auto-*"))
    return done


@pytest.mark.parametrize(
    ("statements", "advice"),
    [
        ("subprocess.run([sys.executable, 'job.py'], capture_output=True)", "/job.py ...`"),
        ("os.system(sys.executable + ' -m job 2>/dev/null')", "-m job ...`"),
        ("os.execv(sys.executable, [sys.executable, 'job.py'])", "/job.py ...`"),
        ("multiprocessing.get_context('spawn').Process(target=train).start(); time.sleep(200)", "function directly"),
        ("multiprocessing.get_context('fork').Process(target=train).start(); time.sleep(200)", "function directly"),
        ("multiprocessing.get_context('spawn').Process(target=train).start(); children.await_first_step()", "directly"),
    ],
    ids=["subprocess", "module", "exec", "spawn", "fork", "left running"],
)
def test_the_script_ends_with_advice_even_if_it_ignores_its_child(tmp_path: Path, statements: str, advice: str) -> None:
    done = run(tmp_path, statements)
    assert done.returncode == 1
    assert "ConfigError: the script trains in a child process" in done.stderr
    assert advice in done.stderr
    assert "has stepped" not in done.stdout


SLOW_CHILD = """
import multiprocessing, os, time
from adpsgd_node.auto import children
from job import train
def train_after_the_script():
    while not os.path.exists("ended"):
        time.sleep(0.01)
    train()
if __name__ == "__main__":
    import atexit
    children.FIRST_STEP_S = 0
    multiprocessing.get_context("spawn").Process(target=train_after_the_script).start()
    atexit.register(os.mkdir, "ended")
"""


def test_a_child_whose_first_step_comes_long_after_the_script_has_ended_is_refused_too(tmp_path: Path) -> None:
    (tmp_path / "torch/optim").mkdir(parents=True)
    files = {"torch/__init__.py": "", "torch/optim/optimizer.py": HOOKS, "job.py": TRAIN, "parent.py": SLOW_CHILD}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    command = [sys.executable, AUTO, "run", "parent.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=on_clock(100), check=False)
    assert done.returncode == 1
    assert "ConfigError: the script trains in a child process" in done.stderr
    assert "has stepped" not in done.stdout


def test_a_child_that_does_not_train_keeps_its_path_and_its_sitecustomize(tmp_path: Path) -> None:
    child = "import sitecustomize, sys, torch; print(sitecustomize.OWNER, 'child_startup' in str(sys.path))"
    done = run(tmp_path, f"subprocess.run([sys.executable, '-c', {child!r}])")
    assert (done.returncode, done.stdout, done.stderr) == (0, "user False\n", "")


def test_once_the_script_has_joined_even_an_earlier_child_may_train(tmp_path: Path) -> None:
    start = (
        "child = subprocess.Popen([sys.executable, '-c', 'input(); import job; job.train()'], stdin=subprocess.PIPE)"
    )
    done = run(
        tmp_path, f"{start}; children.stop_watching(); child.communicate(b'go'); print(os.environ['PYTHONPATH'])"
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, f"has stepped\n{tmp_path / 'site'}\n", "")


@pytest.mark.parametrize("name", ["keras", "tf_keras"])
def test_fit_of_keras_without_torch_is_refused_at_once(tmp_path: Path, name: str) -> None:
    library = "class Model:\n    def fit(self): print('has trained')\nclass backend:\n    backend = lambda: 'jax'\n"
    (tmp_path / f"{name}.py").write_text(library)
    (tmp_path / "train.py").write_text(f"import {name}\n{name}.Model().fit()\n")
    command = [sys.executable, AUTO, "run", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=on_clock(100), check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "it trains a Keras model with jax" in done.stderr


def test_an_optimizer_of_opacus_is_refused_at_once(tmp_path: Path) -> None:
    (folder := tmp_path / "opacus/optimizers").mkdir(parents=True)
    (folder / "optimizer.py").write_text("class DPOptimizer:\n    def __init__(self): print('is created')\n")
    (tmp_path / "train.py").write_text("from opacus.optimizers.optimizer import DPOptimizer\nDPOptimizer()\n")
    command = [sys.executable, AUTO, "run", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=on_clock(100), check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "it trains with Opacus, whose privacy accounting would be false" in done.stderr
