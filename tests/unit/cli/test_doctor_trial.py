"""`doctor` says that a machine can train only after a real node has trained there."""

from __future__ import annotations

import os
import tempfile

import pytest
from typer.testing import CliRunner

from adpsgd_cli.doctor import trial
from adpsgd_cli.doctor.finding import Severity
from adpsgd_cli.main import build


@pytest.fixture
def doctor(tmp_path, monkeypatch):
    """Return a function that runs `doctor`, and checks that it leaves nothing behind."""
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    sockets = tempfile.TemporaryDirectory()  # pytest's folders are too long for sockets
    monkeypatch.setenv("XDG_RUNTIME_DIR", sockets.name)
    monkeypatch.setattr(tempfile, "tempdir", str(work))

    def doctor(*options):
        result = CliRunner().invoke(build("doctor"), ["doctor", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options])
        assert list(work.iterdir()) == []
        assert os.listdir(sockets.name) == ["adpsgd-node"]
        return result.exit_code, result.output

    with sockets:
        yield doctor


@pytest.mark.extended
def test_node_trains_without_the_settings_of_the_user(doctor, monkeypatch) -> None:
    monkeypatch.setenv("ADPSGD_EPOCHS", "1000000")
    code, text = doctor("--name=a")
    assert "trial: a node has trained a tiny model for 3 steps on " in text
    assert code == 0
    assert text.splitlines()[-1].startswith("a can train with these options")


@pytest.mark.extended
def test_machine_with_a_broken_torch_cannot_train(doctor, tmp_path, monkeypatch) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('libcudnn.so.9: cannot open shared object file')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    code, text = doctor("--name=a")
    assert "trial: a node with a tiny model ended with exit code 1: ImportError: libcudnn.so.9" in text
    assert code == 1
    assert text.splitlines()[-1].startswith("a cannot train")


def test_node_that_takes_too_long_is_ended(doctor, monkeypatch) -> None:
    monkeypatch.setattr(trial, "LIMIT_S", 0.0)
    code, text = doctor()
    assert "a node with a tiny model did not finish within 0 s" in text
    assert code == 1


@pytest.mark.parametrize(
    ("device", "visible", "outcome"),
    [("cuda:0", "0", Severity.FINE), ("cpu", "0", Severity.WARNING), ("cpu", "", Severity.FINE)],
)
def test_gpu_that_torch_cannot_use_is_a_warning(device, visible, outcome, monkeypatch) -> None:
    monkeypatch.setattr(trial, "list_gpus", lambda: ["a GPU"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert trial._describe(3, device, "2.13.0").outcome is outcome
