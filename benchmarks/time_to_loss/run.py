"""Time one run, from the moment when all hosts are ready until host 0 has written the model."""

from __future__ import annotations

import json
import math
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from time_to_loss.lab import Lab, open_lab
from time_to_loss.plan import HOSTS, SCENARIOS, Job

KILL_EVERY_S = 60.0
SILENCE_LIMIT_S = 600.0
"""A run fails if no host makes a step for so long."""
CURVE_POINTS = 40
POLL_S = 0.05


class Step(NamedTuple):
    """One line of a host's log."""

    at: float
    loss: float
    late_s: float
    samples: int


def run(job: Job) -> dict[str, Any]:
    """Train the job; return its figures. If it fails, the folder with its logs stays.

    A run that is stopped at its time limit has an infinite loss.
    """
    from time_to_loss import data  # late: a table that waits for cells needs no torch

    folder = Path(tempfile.mkdtemp(prefix="adpsgd-loss-"))
    job.write(folder)
    data.write_windows(job.size, folder)
    with open_lab(job, folder, data.parameters(job.size)) as lab:
        for host in range(job.hosts):
            lab.start(host)
        while not all((folder / f"ready{host}").exists() for host in range(job.hosts)):
            _watch(lab, folder)
        # The plain script has made its first steps by now. Their time is added, so that no system gets a head start.
        head_start_s = len(_steps(folder)) / job.hosts * job.size.step_s
        before, began = lab.sent_bytes(), time.monotonic()
        (folder / "start.part").write_text(repr(began))
        (folder / "start.part").rename(folder / "start")
        kills, finished = _train(job, lab, folder, began)
        seconds, sent = time.monotonic() - began + head_start_s, lab.sent_bytes() - before
    steps = _steps(folder)
    figures = {
        "steps": job.steps,
        "loss": data.held_out_loss(job.size, folder / "model0.pt") if finished else math.inf,
        "stopped": not finished,
        "seconds": seconds,
        "last_step_s": steps[-1].at - began + head_start_s,
        "sent_bytes": sent,
        "distances": data.distances(folder) if finished else [],
        "kills": kills,
        "samples": sum(step.samples for step in steps),  # with those that were lost or trained again
        "late": sum(step.late_s for step in steps if step.at > began) / (job.hosts * seconds),
    }
    print(f"{job.system} {job.scenario} seed {job.seed}, {job.tuning}: {json.dumps(figures)}", flush=True)
    shutil.rmtree(folder)
    group = math.ceil(len(steps) / CURVE_POINTS)
    groups = (steps[first : first + group] for first in range(0, len(steps), group))
    return {**figures, "curve": [(each[-1].at - began, statistics.fmean(one.loss for one in each)) for each in groups]}


def _steps(folder: Path) -> list[Step]:
    """Return the steps of all hosts, in the order of time."""
    return sorted(Step(*json.loads(line)) for log in folder.glob("steps*") for line in log.read_text().splitlines())


def _train(job: Job, lab: Lab, folder: Path, began: float) -> tuple[int, bool]:
    """Wait for the model, while hosts 1 to 3 are killed in turn if the scenario says so.

    Returns the number of kills, and whether the model was finished within the time limit.
    """
    kill_at = began + job.size.first_kill_s if SCENARIOS[job.scenario].kills else math.inf
    kills, victim, return_at, stop_at = 0, 0, math.inf, began + job.limit_s
    while not (folder / "model0.pt").exists():
        if time.monotonic() >= stop_at:
            return kills, False
        if time.monotonic() >= kill_at:
            victim = 1 + kills % (HOSTS - 1)
            lab.kill(victim)
            kills, return_at, kill_at = kills + 1, kill_at + job.size.down_s, kill_at + KILL_EVERY_S
        if time.monotonic() >= return_at:
            lab.start(victim)
            return_at = math.inf
        _watch(lab, folder)
    return kills, True


def _watch(lab: Lab, folder: Path) -> None:
    """Wait a moment; end the program if the run has failed."""
    time.sleep(POLL_S)  # the hosts report through files, which wake nobody
    if failed := lab.failed():
        sys.exit(f"a command has failed on host {failed[0]}: see {folder}/host{failed[0]}.log")
    if time.time() - max(file.stat().st_mtime for file in folder.glob("*.json*")) > SILENCE_LIMIT_S:
        sys.exit(f"no step for {SILENCE_LIMIT_S:g} s: see the logs in {folder}")
