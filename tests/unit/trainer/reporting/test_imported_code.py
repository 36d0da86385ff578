"""A script describes the modules of its project, wherever they lie, and none of an environment."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

from adpsgd_node.core.joining.project_code import ProjectCode
from adpsgd_node.trainer.reporting import imported_code as module
from adpsgd_node.wire.code import decode_imported, encode_imported


def described(monkeypatch, root: Path, files: dict[str, str], text: bytes = b"x = 1\n", **more: object) -> ProjectCode:
    """Return the description of a process that has imported these files, by the names of their modules."""
    modules = {name: ModuleType(name) for name in files}
    for name, file in files.items():
        (root / file).parent.mkdir(parents=True, exist_ok=True)
        (root / file).write_bytes(text)
        modules[name].__file__ = str(root / file)
    monkeypatch.setattr(module, "sys", SimpleNamespace(modules=modules | more))
    return decode_imported(encode_imported(module.imported_code()[0]))


def test_modules_of_the_project_count_and_installed_ones_do_not(tmp_path, monkeypatch) -> None:
    files = {
        "__main__": "job/train.py",
        "__mp_main__": "job/train.py",
        "models": "job/models/__init__.py",
        "models.net": "job/models/net.py",
        "editable": "src/editable.py",
        "tqdm": "job/.venv/lib/python3.11/site-packages/tqdm/__init__.py",
        "../by/path": "job/odd.py",
    }
    others = {"json": sys.modules["json"], "ours": module, "blocked": None}
    others["torch"] = SimpleNamespace(__version__="2.5.0+cu124")
    code = described(monkeypatch, tmp_path / "here", files, **others)
    assert set(code.files) == {"train.py", "models/__init__.py", "models/net.py", "editable.py"}
    assert (code.script, code.packages) == ("train.py", {"torch": "2.5.0"})
    assert described(monkeypatch, tmp_path / "there", files, b"x = 1\r\n", **others) == code
    assert described(monkeypatch, tmp_path / "here", files, b"x = 2\n", **others).files != code.files


def test_a_console_command_is_described_by_the_version_of_its_package(tmp_path, monkeypatch) -> None:
    (tmp_path / "lib/python3.11").mkdir(parents=True)
    code = described(monkeypatch, tmp_path, {"__main__": "bin/litgpt"}, litgpt=SimpleNamespace(__version__="0.5"))
    assert code == ProjectCode(packages={"litgpt": "0.5"})
