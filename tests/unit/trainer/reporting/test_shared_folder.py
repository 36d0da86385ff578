"""Two scripts are warned once if they write to the same folder, and never otherwise."""

from __future__ import annotations

import pytest

from adpsgd_node.trainer.reporting import shared_folder
from adpsgd_node.trainer.reporting.shared_folder import SharedFolder


@pytest.mark.parametrize("script", ["train.py", "missing.py"])
@pytest.mark.parametrize(
    ("run", "first", "second", "writes", "warnings"),
    [
        ("job", "best.pt", "last.pt", True, 2),
        ("job", "a/best.pt", "a/best.pt", True, 2),
        ("job", "best.pt", "best.pt", False, 0),
        ("job", "a/best.pt", "b/best.pt", True, 0),
        ("job", ".cache/data", ".cache/data", True, 0),
        ("another", "best.pt", "best.pt", True, 0),
    ],
)
def test_each_script_is_warned_once_both_write_there(
    tmp_path, monkeypatch, script, run, first, second, writes, warnings
):
    said: list[str] = []
    monkeypatch.setattr(shared_folder, "warn", said.append)
    (tmp_path / "train.py").touch()
    for name in ("a", "b", ".cache"):
        (tmp_path / name).mkdir()
    one, other = (SharedFolder(name, str(tmp_path), str(tmp_path / script)) for name in ("job", run))
    one.note(str(tmp_path / first), True)
    assert not said
    other.note(str(tmp_path / second), writes)
    for watch in (one, other, one):
        watch.check_all()
    assert len(said) == warnings
