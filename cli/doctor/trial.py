"""Start a real node with a tiny model: only that shows that Python, PyTorch, the kernel and the GPU work together."""

from __future__ import annotations

import asyncio
import json
import platform
import re
import secrets
import sys
import tempfile
from pathlib import Path

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.per_gpu.usable_gpu import VARIABLE, list_gpus
from adpsgd_node.config import child_environment, runtime_dir

CHECK = "trial"
SCRIPT = ("-m", "adpsgd_node.tasks.trial")
REPORT = "trial.json"
"""The file that the script writes into its current folder."""
LIMIT_S = 300.0
"""Longest time for the trial: the first import of torch from a network folder can take minutes."""
MAX_CAUSE_LENGTH = 400

_EXCEPTION = re.compile(r"^(?:\[doctor\] )?([\w.]*(?:Error|Exception): .*)", re.MULTILINE)
_SEE_MORE = "`adpsgd-node up` without a script runs a similar training, and shows its whole output"


async def check_training() -> CheckResult:
    """Train on a node that has a temporary folder, free ports on loopback, and none of the user's settings."""
    try:
        with (
            tempfile.TemporaryDirectory(prefix="adpsgd-doctor-", ignore_cleanup_errors=True) as folder,
            # Where real nodes have their sockets: the path of TMPDIR may be too long for one.
            tempfile.TemporaryDirectory(prefix="", dir=runtime_dir().parent, ignore_cleanup_errors=True) as sockets,
        ):
            return await _train_in(Path(folder), sockets)
    except OSError as error:
        fact = f"cannot start a node in a temporary folder: {error}"
        return CheckResult(CHECK, Severity.FAILED, fact, "set TMPDIR to a folder that you can write to")


async def _train_in(folder: Path, sockets: str) -> CheckResult:
    """Run the node in this folder, and describe how it went. sockets: its XDG_RUNTIME_DIR."""
    code = await _run_node(folder, sockets)
    if code == 0 and (folder / REPORT).exists():
        return _describe(**json.loads((folder / REPORT).read_text()))
    how = f"did not finish within {LIMIT_S:.0f} s" if code is None else f"ended with exit code {code}"
    cause = _cause((folder / "output.txt").read_text(errors="replace"))
    return CheckResult(CHECK, Severity.FAILED, f"a node with a tiny model {how}: {cause}", f"fix this; {_SEE_MORE}")


async def _run_node(folder: Path, sockets: str) -> int | None:
    """Run the node to its end, with its output in a file. Returns its exit code; None if it took too long."""
    # A run with a random name meets no other node, and a runtime folder of its own hides it from `adpsgd-node status`.
    options = ["--name=doctor", f"--run=trial-{secrets.token_hex(4)}", "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
    with (folder / "output.txt").open("wb") as output:
        node = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "adpsgd_cli", "up", *options, "--max-restarts=0", *SCRIPT),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=folder,
            env=child_environment(overrides={"XDG_RUNTIME_DIR": sockets}),
            start_new_session=True,  # at Ctrl-C, it is ended below
        )
    try:
        return await asyncio.wait_for(node.wait(), LIMIT_S)
    except TimeoutError:
        return None
    finally:
        if node.returncode is None:
            node.kill()  # it has nothing to save, and its script is ended with it
            await node.wait()


def _describe(steps: int, device: str, torch: str) -> CheckResult:
    """Describe a trial that has trained; warn if it was on the CPU although the machine has a GPU."""
    fact = (
        f"a node has trained a tiny model for {steps} steps on {device}, with Python {platform.python_version()} and "
        f"PyTorch {torch}"
    )
    hidden = child_environment().get(VARIABLE) in ("", "-1")  # the usual ways to ask for the CPU
    if device == "cpu" and not hidden and list_gpus():
        fix = f"install a PyTorch for the CUDA version that `nvidia-smi` shows (see pytorch.org), and check {VARIABLE}"
        return CheckResult(CHECK, Severity.WARNING, f"{fact}; this machine has a GPU, but PyTorch cannot use it", fix)
    return CheckResult(CHECK, Severity.FINE, fact)


def _cause(output: str) -> str:
    """Return the line of a node's output that says why it failed: the last exception, error or line."""
    errors = [line for line in output.splitlines() if " ERROR " in line]  # the node's last line only says how to go on
    lines: list[str] = _EXCEPTION.findall(output) or errors or output.strip().splitlines() or ["it printed nothing"]
    return lines[-1][:MAX_CAUSE_LENGTH]
