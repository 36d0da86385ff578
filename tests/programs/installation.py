"""Install each program with this project's wheel into an environment of its own."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from programs.catalog import Program
from pythons.environment import Failure, Unavailable, copy_sources, run

UV = "uv==0.14.0"
"""uv links the files of a package into all environments, so that torch is downloaded and stored once."""


class Installer:
    """Keeps the environments in one folder, for later runs."""

    def __init__(self, folder: Path) -> None:
        """Install uv, and build the wheel from the sources as they are. Raises `Failure`."""
        self._folder = folder
        self._variables = {"UV_CACHE_DIR": str(folder / "cache"), **os.environ, "PYTHONPATH": ""}
        if links := os.environ.get("PIP_FIND_LINKS"):  # as for `make setup`, these may have a smaller build of torch
            self._variables.setdefault("UV_FIND_LINKS", ",".join(links.split()))
        if not (folder / "tools/bin/uv").exists():
            run([sys.executable, "-m", "venv", "--clear", folder / "tools"])
            run([folder / "tools/bin/python", "-m", "pip", "install", UV])
        source = folder / "source"
        shutil.rmtree(source, ignore_errors=True)
        copy_sources(source)
        self._uv("build", "--wheel", f"--python={sys.executable}", source)
        (self._wheel,) = source.glob("dist/*.whl")

    def install(self, program: Program) -> str:
        """Return the PATH of a program's environment.

        Raises `Unavailable` if the program cannot be installed, and `Failure` if the wheel cannot be added to it.
        """
        prefix = self._folder / program.package
        install = ("pip", "install", f"--python={prefix}/bin/python", *program.packages)
        try:
            if not (prefix / "bin/python").exists():
                self._uv("venv", "--clear", "--no-project", f"--python={sys.executable}", prefix)
            self._uv(*install)
            if program.repository:
                _check_out(*program.repository, prefix / "repository")
        except Failure as error:
            raise Unavailable(str(error)) from None
        self._uv(*install, "--reinstall-package=adpsgd-node", self._wheel)  # an earlier wheel has the same version
        return f"{prefix}/bin:{os.defpath}"

    def _uv(self, *arguments: str | Path) -> None:
        run([self._folder / "tools/bin/uv", *arguments], variables=self._variables, cwd=self._folder)


def _check_out(url: str, commit: str, folder: Path) -> None:
    if not (folder / ".git").exists():
        run(["git", "clone", "--no-checkout", url, folder])
    run(["git", "-C", folder, "checkout", "--detach", commit])
