"""Train the regression example on two nodes, of which one is killed and restarted, and check the model."""

from __future__ import annotations

import json
import math
import re

from pythons.environment import Failure
from pythons.node import PATIENCE_S, InstalledNode, Status
from support.typed_page import held_out_loss, regression_script

__all__ = ["train"]

FEWER_POINTS = 12_800
FULL_LIMIT_S = 3600.0
UP = ("--auto", "--key-file=run.key", "--checkpoint-interval=2")
SLOW, FAST = "--emulate-step-ms=200", "--emulate-step-ms=1"
"""Until the restart, both nodes are too slow to end the run. The restarted node then makes most of the steps."""
COMPLAINT = re.compile(r"^.*(?:Traceback| ERROR |Warning:| WARNING \S+ from-script: ).*$", re.MULTILINE)
WEIGHTS = """import torch
print(torch.cat([one.flatten() for one in torch.load("model.pt", weights_only=True).values()]).tolist())"""
MAX_LOSS = 0.35
"""Under plain Python, the script with fewer points ends at 0.28, and the whole one at 0.12."""
MAX_DIFFERENCE = 0.001
"""Between the nodes' weights, relative to their norm: the default of --tolerance."""


def train(first: InstalledNode, second: InstalledNode, *, kernels: str, full: bool) -> str:
    """Train the run, and return a sentence about it. Raises `Failure`.

    kernels: what must compute the exchanges, `compiled` or `numpy`. full: do not shrink the script.
    """
    for node in (first, second):
        (node.home / "train.py").write_text(regression_script(None if full else FEWER_POINTS))
    first.type("adpsgd-node", "init", "--address=127.0.0.1", "--key-file=run.key", "--yes")  # its ports may be taken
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
    """Check that the scripts have saved the same, trained model; return how good it is."""
    loss = max(held_out_loss(node.log()) for node in nodes)
    if loss > MAX_LOSS:
        raise Failure(f"the held-out loss should be at most {MAX_LOSS}, but is {loss}")
    ones, others = (json.loads(node.type("python", "-c", WEIGHTS)) for node in nodes)
    if not (difference := math.dist(ones, others) / math.hypot(*ones)) <= MAX_DIFFERENCE:
        raise Failure(f"the nodes have saved models that differ by {difference:.1e} of their norm")
    return f"both nodes have the same model, with a held-out loss of {loss}"
