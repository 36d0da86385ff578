"""What is packed leads nowhere that it does not hold, and is built where there is no compiler."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from support.archive import unpack
from support.documents import broken, documents

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
PACKAGES = {"adpsgd_node": "adpsgd_node", "cli": "adpsgd_cli"}
"""Folders, and what they are installed as."""
MADE_HERE = shutil.ignore_patterns(
    *(".git", ".venv", ".*_cache", ".hypothesis", "__pycache__", "*.egg-info", "*.so"),
    *("build", "dist", "runs", "demo-output"),
)
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, 'build_' + sys.argv[1])(sys.argv[2])"


def build(kind: str, source: Path, folder: Path) -> Path:
    """Build an `sdist` or a `wheel` with setuptools, as pip does; return its file in a new folder."""
    folder.mkdir()
    without_compiler = os.environ | {"CC": "false"}
    subprocess.run([sys.executable, "-c", BUILD, kind, folder], cwd=source, env=without_compiler, check=True)
    (made,) = folder.iterdir()
    return made


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Pack the source archive, and unpack it again."""
    folder = tmp_path_factory.mktemp("package")
    shutil.copytree(ROOT, folder / "checkout", ignore=MADE_HERE)
    with tarfile.open(build("sdist", folder / "checkout", folder / "sdist")) as archive:
        unpack(archive, folder / "unpacked")
    (top,) = (folder / "unpacked").iterdir()
    return top


def test_documents_of_the_source_archive_lead_as_far_as_those_here(unpacked: Path) -> None:
    assert documents(unpacked) == documents(ROOT)
    for document in documents(unpacked):
        text = (ROOT / document).read_text()
        assert broken(unpacked, document, text) == broken(ROOT, document, text), document


def test_wheel_of_the_source_archive_holds_every_file_of_the_packages(unpacked: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(build("wheel", unpacked, tmp_path / "wheel")) as wheel:
        packed = set(wheel.namelist())
    sources = [
        (Path(installed) / path.relative_to(ROOT / folder)).as_posix()
        for folder, installed in PACKAGES.items()
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix not in (".c", ".pyc", ".so")
    ]
    assert len(sources) > 100
    assert [name for name in sources if name not in packed] == []
    assert not any(name.endswith(".so") for name in packed), "there was to be no compiler"
