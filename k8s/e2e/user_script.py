"""Train the unchanged script of `overlays/user-script` while pods come and go, and watch it with Prometheus."""

from __future__ import annotations

import re
import subprocess
import sys

import prometheus
from kube import LABEL, OVERLAYS, SET, Status, alive, apply, check, kubectl, names, status, wait

NAMESPACE = "adpsgd-e2e-script"
SLEEP_S = 0.1
"""Each micro-batch sleeps for so long while the pods are scaled. Otherwise the run would end before a new pod starts.
`--emulate-step-ms` does not serve, as it would make a divided step as long as a whole one."""
LEAST_SPEED_UP = 1.2
MAX_LOSS_RATIO = 1.03
"""Of the pods' held-out loss to that under plain Python, as in tests/integration/test_beside_one_machine.py."""
LAST_LOSS = re.compile(r"step 2000: held-out loss ([\d.]+)")


def train(result: Status) -> None:
    """Train on 3, 4 and 2 pods, in a namespace of their own, and check the model."""
    kubectl("create", "namespace", NAMESPACE)
    apply("user-script", "--namespace", NAMESPACE, edit=with_sleep)
    prometheus.start(NAMESPACE)
    speed_ups = [_speed_up_of(count) for count in (3, 4, 2)]
    _stop_and_set("SLEEP_S=0")
    _kubectl("scale", SET, "--replicas=2")
    wait("the script has trained", lambda: all(status(pod, NAMESPACE)["phase"] == "finished" for pod in names(2)))
    losses = [_last_loss(pod) for pod in names(2)]
    printed = subprocess.check_output([sys.executable, OVERLAYS / "user-script/train.py"], text=True)
    alone = float(LAST_LOSS.findall(printed)[0])
    check(f"their held-out losses are {losses}, and one machine's is {alone}", max(losses) <= MAX_LOSS_RATIO * alone)
    result["user_script"] = {"speed_ups": speed_ups, "loss": max(losses), "loss_alone": alone}


def with_sleep(text: str) -> str:
    """Make each backward pass of the script in this text sleep, as if a GPU computed. A dry micro-batch has none."""
    hook = f'model[0].bias.register_hook(lambda _: time.sleep(float(os.environ.get("SLEEP_S", {SLEEP_S}))))'
    return text.replace("import torch", "import os, time, torch").replace("optimizer = ", f"{hook}; optimizer = ")


def _speed_up_of(count: int) -> float:
    """Scale to so many pods, and return the speed-up that Prometheus shows once they all train."""

    def together() -> bool:
        said = [status(pod, NAMESPACE) for pod in names(count)]
        return all(each["phase"] == "training" and each["step"] and alive(each) == names(count) for each in said)

    _kubectl("scale", SET, f"--replicas={count}")
    wait(f"{count} pods train the script together", together)
    wait(f"Prometheus scrapes {count} pods", lambda: prometheus.query(NAMESPACE, "sum(up)") == [count])
    expression = f"min(adpsgd_clock_speed_up) >= {LEAST_SPEED_UP} <= {count}"
    (speed_up,) = wait(f"Prometheus shows {expression}", lambda: prometheus.query(NAMESPACE, expression))
    return round(speed_up, 2)


def _last_loss(pod: str) -> float:
    return float(wait(f"{pod} has printed its last loss", lambda: LAST_LOSS.search(_kubectl("logs", pod)))[1])


def _stop_and_set(variable: str) -> None:
    """Stop all pods, and change a variable as `kubectl set env` does."""
    _kubectl("scale", SET, "--replicas=0")
    wait("all have gone", lambda: not _kubectl("get", "pods", "-l", LABEL, "-o", "name"))
    _kubectl("set", "env", SET, variable)


def _kubectl(*words: str) -> str:
    return kubectl("--namespace", NAMESPACE, *words)
