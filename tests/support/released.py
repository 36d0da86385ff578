"""Extract a released version from this repository's history: its files and its protocol must still work."""

from __future__ import annotations

import asyncio
import functools
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import aiohttp

from support.archive import unpack
from support.node_process import POLL_EVERY_S, NodeProcess
from support.patience import on_clock, patiently

__all__ = ["RELEASED", "TRAINER", "end_of", "pages", "released_program"]

RELEASED = "f020aa5ea25ebbd0595bf2f04e303bddd32d497c"
"""The released commit, for which other programs were written."""

TRAINER = Path("tests/support/numpy_trainer.py")
"""The release's training script without torch, which starts quickly; it needs the release's own modules."""

LOAD_LIMIT_S = 200.0
"""Seconds for loading torch, which may have to be read from disk and compiled."""

STOPPED = (0, 75)
"""The exit codes of a stopped node: before version 0.9.0, and from then on."""

ROOT = Path(__file__).parents[2]


@functools.cache
def released_program(commit: str = RELEASED) -> Path:
    """Return the folder of a released program, for PYTHONPATH. All tests share it, so it is compiled only once.

    Raises `AssertionError` with the remedy if this clone does not have the commit.
    """
    folder = ROOT / "build/released" / _git(commit, "rev-parse", "--verify", f"{commit}^{{commit}}").decode().strip()
    if not folder.exists():
        _extract(commit, folder)
    found = subprocess.run(
        [sys.executable, "-c", "import adpsgd_cli, adpsgd_node; print(adpsgd_cli.__file__, adpsgd_node.__file__)"],
        env={**os.environ, "PYTHONPATH": str(folder)},
        cwd=folder.parent,  # Python looks in the current folder first, which may well be this repository
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.count(str(folder)) == 2, f"another program goes before the released one: {found.stdout}"
    return folder


def _extract(commit: str, folder: Path) -> None:
    """Create the folder whole or not at all: other workers may be doing the same."""
    archive = _git(commit, "archive", commit, "adpsgd_node", "cli", str(TRAINER.parent))
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as name, tarfile.open(fileobj=io.BytesIO(archive)) as files:
        unpack(files, draft := Path(name, "program"))
        (draft / "adpsgd_cli").symlink_to("cli")
        try:
            draft.rename(folder)
        except OSError:
            if not folder.exists():
                raise


def _git(commit: str, *arguments: str) -> bytes:
    """Return the output of a command of git that needs the commit."""
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, check=False)
    assert done.returncode == 0, (
        f"commit {commit[:7]} is not in this clone: run `git fetch --unshallow`, or clone the whole repository "
        f"(git says: {done.stderr.decode(errors='replace').strip()})"
    )
    return done.stdout


async def end_of(node: NodeProcess) -> int:
    """Wait until a node ends; return its exit code. Loading torch has its own time limit."""
    async with patiently(LOAD_LIMIT_S):
        while " adopt: " not in node.text() and node.process.poll() is None:
            await asyncio.sleep(POLL_EVERY_S)  # until the next check
    return await node.ended()


async def pages(address: str) -> list[str]:
    """List the pages of a node's HTTP server with status and content type, and the keys of its JSON status."""
    names = []
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=on_clock(10.0))) as session:
        for path in ("/", "/status", "/metrics", "/healthz", "/readyz"):
            async with session.get(f"http://{address}{path}") as answer:
                names.append(f"{path} {answer.status} {answer.headers['Content-Type']}")
                if path == "/status":
                    names += [f"/status {key}" for key in _keys(json.loads(await answer.text()))]
    return sorted(set(names))


def _keys(value: object, path: str = "") -> list[str]:
    """List all keys of a JSON value; `members[].name` is a key of the objects in a list."""
    if isinstance(value, dict):
        return [name for key, inner in value.items() for name in (f"{path}{key}", *_keys(inner, f"{path}{key}."))]
    if isinstance(value, list):
        return [name for inner in value for name in _keys(inner, f"{path.removesuffix('.')}[].")]
    return []
