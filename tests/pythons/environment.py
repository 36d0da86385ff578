"""Create the environments that users have, and install this project's wheel into them."""

from __future__ import annotations

import json
import os
import pwd
import re
import shutil
import subprocess
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

__all__ = ["ENVIRONMENTS", "ROOT", "Environment", "Failure", "Unavailable", "copy_sources", "run"]

ROOT = Path(__file__).parents[2]
SOURCES = ("adpsgd_node", "cli", "pyproject.toml", "README.md", "LICENSE")
INSTALL_LIMIT_S = 900.0
"""Limit of each command, as a channel may hang."""
LOG_LINES = 30
NO_TELEMETRY = {"WANDB_MODE": "disabled", "WANDB_ERROR_REPORTING": "false"}
VERSIONS = """
import importlib.metadata, pathlib, platform, sys, torch
builder = "conda-forge" if pathlib.Path(sys.base_prefix, "conda-meta").exists() else sys.base_prefix
libraries = [f"{name} {importlib.metadata.version(name)}" for name in ("numpy", "grpcio", "protobuf", "safetensors")]
print(f"Python {platform.python_version()} ({builder})", f"torch {torch.__version__}", *libraries, sep=", ")
"""
INSTALLED = """
import importlib.metadata as metadata, json
print(json.dumps({one.name: metadata.version(one.name) for one in metadata.distributions()}))
"""
SHIPPED_FILE = ".shipped"
"""File in an image's environment with the versions that it had before the first installation of adpsgd-node."""


class Failure(Exception):
    """adpsgd-node cannot be installed in an environment, or does not train there."""


class Unavailable(Exception):
    """An environment cannot be created on this machine, which says nothing about adpsgd-node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """A Python with torch, and the circumstances under which it is used."""

    name: str
    packages: tuple[str, ...]
    """What micromamba installs from conda-forge."""
    uv_python: str = ""
    """Version of Python for a venv that uv makes, with torch from PyPI; empty: use the conda environment itself."""
    pinned: bool = False
    """Take the libraries at their versions in `constraints.txt`, so that no new release can fail CI."""
    compiler: bool = True
    """Whether the machine's programs, such as its C compiler, are in PATH for installation and training."""
    unprivileged: bool = False
    """Train as the user `nobody` if root runs this check."""
    ships: tuple[str, ...] = ()
    """What pip adds to imitate a provider's image. The installation must then replace no package at all."""
    of_system: tuple[str, ...] = ()
    """Those packages that pip cannot remove, as they lack a list of their files, like Debian's."""
    imports: tuple[str, ...] = ()
    """Modules of the image that must still load after the installation."""
    managed: bool = False
    """Whether the Python refuses pip (PEP 668), so that the manual's venv with the system's packages is used."""

    def create(self, folder: Path) -> None:
        """Create the environment in `folder`, unless an earlier run has. Raises `Unavailable`."""
        prefix = folder / self.name
        stamp, wanted = prefix / ".created", json.dumps([self.packages, self.uv_python, *self.ships])
        if stamp.exists() and stamp.read_text() == wanted:
            return
        if not shutil.which("micromamba"):
            raise Unavailable("micromamba is not installed: see mamba.readthedocs.io")
        conda = self._conda_prefix(folder)
        for incomplete in {prefix, conda}:
            shutil.rmtree(incomplete, ignore_errors=True)
        try:
            channel = ["--override-channels", "--channel=conda-forge"]
            run(["micromamba", "create", "--yes", "--quiet", f"--prefix={conda}", *channel, *self.packages])
            if self.uv_python:
                # uv prefers a Python that `uv python install` has fetched, and otherwise finds conda-forge's in PATH.
                venv = [conda / "bin/uv", "venv", "--no-project", "--no-python-downloads", f"--python={self.uv_python}"]
                run([*venv, prefix], variables=os.environ | {"PATH": str(conda / "bin")})
            if self.ships:
                self._imitate_image(conda, prefix)
        except Failure as error:
            raise Unavailable(str(error)) from None
        stamp.write_text(wanted)

    def install(self, folder: Path, scratch: Path) -> None:
        """Build the wheel with this environment's tools, and install it with its dependencies. Raises `Failure`."""
        source, wheels, python = scratch / "source", scratch / "wheels", folder / self.name / "bin/python"
        copy_sources(source)
        # The rest of the variables stay, as they may say where packages come from.
        variables = {name: value for name, value in os.environ.items() if name not in ("CC", "PYTHONPATH")}
        variables["PATH"] = self.path(folder)
        if self.uv_python:
            uv = self._conda_prefix(folder) / "bin/uv"
            variables["UV_PYTHON"] = str(python)
            build, pip = [uv, "build", "--wheel", f"--out-dir={wheels}"], [uv, "pip"]
            uninstall, install = [*pip, "uninstall"], [*pip, "install", "--compile-bytecode"]
        else:
            pip = [python, "-m", "pip"]
            build = [*pip, "wheel", "--no-deps", f"--wheel-dir={wheels}"]
            uninstall, install = [*pip, "uninstall", "--yes"], [*pip, "install"]
        run([*build, source], variables=variables, cwd=scratch)
        (wheel,) = wheels.glob("*.whl")
        run([*uninstall, "adpsgd-node"], variables=variables, cwd=scratch)  # an earlier wheel has the same version
        run([*install, wheel, *(_pinned_libraries() if self.pinned else [])], variables=variables, cwd=scratch)
        if self.ships:
            self._check_image(folder / self.name)

    def path(self, folder: Path) -> str:
        """Return the PATH of this environment, once it is activated."""
        own = str(folder / self.name / "bin")
        return f"{own}:{os.environ['PATH']}" if self.compiler else own

    def user(self) -> pwd.struct_passwd | None:
        """Return the user who trains; None: the one who runs this check."""
        return pwd.getpwnam("nobody") if self.unprivileged and os.geteuid() == 0 else None

    def describe(self, folder: Path) -> str:
        """Return the versions that are installed, and who uses them."""
        versions = run([folder / self.name / "bin/python", "-I", "-c", VERSIONS]).splitlines()[-1]
        user = self.user()
        compiler = "a" if shutil.which("gcc", path=self.path(folder)) else "no"
        return f"{versions}; user {user.pw_uid if user else os.geteuid()}, {compiler} C compiler"

    def _imitate_image(self, conda: Path, prefix: Path) -> None:
        """Install the image's packages, and store the versions of all that it has."""
        python = conda / "bin/python"
        run([python, "-m", "pip", "install", *self.ships])
        library = Path(run([python, "-I", "-c", "import os; print(os.__file__)"]).strip()).parent
        for name in self.of_system:
            (record,) = library.glob(f"site-packages/{name}-*.dist-info/RECORD")
            record.unlink()
        if self.managed:
            (library / "EXTERNALLY-MANAGED").write_text("[externally-managed]\n")
            run([python, "-m", "venv", "--system-site-packages", prefix])
        (prefix / SHIPPED_FILE).write_text(json.dumps(_installed(prefix)))

    def _check_image(self, prefix: Path) -> None:
        """Raise `Failure` if the installation has removed, replaced or broken a package of the image."""
        before, after = json.loads((prefix / SHIPPED_FILE).read_text()), _installed(prefix)
        changed = [
            f"{name} {old} by {after.get(name, 'nothing')}" for name, old in before.items() if after.get(name) != old
        ]
        if changed:
            (prefix / ".created").unlink()  # the next check needs the image as it was
            raise Failure(f"pip has replaced {', '.join(changed)}: admit the image's versions in pyproject.toml")
        for module in self.imports:
            run([prefix / "bin/python", "-I", "-c", f"import {module}"], variables=os.environ | NO_TELEMETRY)

    def _conda_prefix(self, folder: Path) -> Path:
        return folder / (f"{self.name}-tools" if self.uv_python or self.managed else self.name)


def run(command: list[str | Path], *, variables: Mapping[str, str] | None = None, cwd: Path | None = None) -> str:
    """Run a command, and return its output. Raises `Failure` with the last lines of the output."""
    typed = " ".join(map(str, command))
    try:
        done = subprocess.run(
            command,
            env=variables,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=INSTALL_LIMIT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"{typed}: {error}") from None
    if done.returncode:
        last_lines = "\n".join((done.stdout + done.stderr).splitlines()[-LOG_LINES:])
        raise Failure(f"{typed} ended with exit code {done.returncode}:\n{last_lines}")
    return done.stdout


def copy_sources(target: Path) -> None:
    """Copy what the wheel is built from, without anything that an earlier build has left."""
    target.mkdir()
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        else:
            shutil.copy(ROOT / name, target)


def _installed(prefix: Path) -> dict[str, str]:
    """Return the version of each package that the Python of an environment finds."""
    return json.loads(run([prefix / "bin/python", "-I", "-c", INSTALLED]))


def _pins() -> dict[str, str]:
    """Return the versions in `constraints.txt`, by the names that `pyproject.toml` uses."""
    lines = re.findall(r"^([\w.-]+)==(\S+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    return {name.lower().replace("_", "-"): version for name, version in lines}


def _pinned_libraries() -> list[str]:
    """Return the project's dependencies at their tested versions, except the two that conda-forge has built."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    names = {dependency.partition(">")[0] for dependency in dependencies} - {"numpy", "torch"}
    return [f"{name}=={_pins()[name]}" for name in sorted(names)]


ENVIRONMENTS = (
    Environment(name="conda-3.11", packages=("python=3.11", f"pytorch-cpu={_pins()['torch']}", "pip"), pinned=True),
    Environment(name="conda-3.14", packages=("python=3.14", "pytorch-cpu", "pip"), unprivileged=True),
    Environment(name="torch-2.4", packages=("python=3.12", "pytorch-cpu=2.4", "pip"), compiler=False),
    Environment(name="uv-3.13", packages=("python=3.13", "uv"), uv_python="3.13"),
    Environment(
        name="colab",
        packages=("python=3.12", "pytorch-cpu=2.4", "pip"),
        ships=("protobuf==5.29.6", "wandb==0.23.1", "safetensors==0.4.2", "dnspython==2.4.2"),
        imports=("wandb",),
        managed=True,
    ),
    Environment(
        name="runpod",
        packages=("python=3.12", "pytorch-cpu=2.4", "pip"),
        ships=("cryptography==41.0.7",),
        of_system=("cryptography",),
    ),
)
