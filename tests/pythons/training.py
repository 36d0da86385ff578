"""Train README's script on two nodes, of which one is killed and restarted, and check the model."""

from __future__ import annotations

import json
import re

from pythons.environment import Failure
from pythons.node import PATIENCE_S, InstalledNode, Status
from support.typed_page import readme_script

__all__ = ["train"]

FEWER_POINTS = 12_800
FULL_LIMIT_S = 3600.0
UP = ("--auto", "--key-file=run.key", "--checkpoint-interval=2")
SLOW, FAST = "--emulate-step-ms=200", "--emulate-step-ms=1"
"""Until the restart, both nodes are too slow to end the run. The restarted node then makes most of the steps."""
COMPLAINT = re.compile(r"^.*(?:Traceback| ERROR |Warning:| WARNING \S+ from-script: ).*$", re.MULTILINE)
WEIGHTS = "import torch; print(torch.load('model.pt', weights_only=True)['weight'][0].tolist())"
MAX_ERROR = 0.02
"""The script learns the sum of its inputs, so every weight should be 1."""
MAX_DIFFERENCE = 0.005
"""Between the nodes' weights. The default of --tolerance is 0.1 % of the norm, which is about 3."""


def train(first: InstalledNode, second: InstalledNode, *, kernels: str, full: bool) -> str:
    """Train the run, and return a sentence about it. Raises `Failure`.

    kernels: what must compute the exchanges, `compiled` or `numpy`. full: keep the script's million points.
    """
    for node in (first, second):
        (node.home / "train.py").write_text(readme_script(None if full else FEWER_POINTS))
    first.type("adpsgd-node", "init", "--address=127.0.0.1", "--yes")  # for the key; its fixed ports may be taken
    second.type("/bin/cp", str(first.home / "run.key"), "run.key")

    status = first.start("--name=a", *UP, SLOW, "train.py")
    if status["kernels"] != kernels:
        raise first.failure(f"computes exchanges with the kernels {status['kernels']!r}, not {kernels!r}")
    joining = ("--name=b", f"--seeds={status['address']}", *UP)
    second.start(*joining, SLOW, "train.py")
    earlier = second.wait_for("steps and exchanges", lambda now: now["step"] and _exchanges(now))["checkpoint"]
    killed_at = second.wait_for("a checkpoint", lambda now: now["checkpoint"] != earlier)["step"]
    second.kill()
    second.start(*joining, *(() if full else (FAST,)), "train.py")
    second.wait_for("steps and exchanges after its restart", lambda now: now["step"] > killed_at and _exchanges(now))

    for node in (second, first):
        node.wait_for_end(FULL_LIMIT_S if full else PATIENCE_S)
        if complaint := COMPLAINT.search(node.log()):
            raise node.failure(f"has printed {complaint[0]!r}")
        if "training is finished" not in node.log():
            raise node.failure("has not finished the training")
    return f"b was killed at step {killed_at} and restarted; {_check_models(first, second)}"


def _exchanges(status: Status) -> int:
    return status["exchanges_initiated"] + status["exchanges_responded"]


def _check_models(*nodes: InstalledNode) -> str:
    """Check that the scripts have saved the same, right model; return how right it is."""
    ones, others = (json.loads(node.type("python", "-c", WEIGHTS)) for node in nodes)
    if not all(abs(weight - 1) < MAX_ERROR for weight in ones + others):
        raise Failure(f"the weights in model.pt should all be 1, but are {ones} and {others}")
    if not all(abs(one - other) < MAX_DIFFERENCE for one, other in zip(ones, others, strict=True)):
        raise Failure(f"the nodes have saved different models: {ones} and {others}")
    return f"the weights of both nodes are right within {max(abs(weight - 1) for weight in ones + others):.1e}"
