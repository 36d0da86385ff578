"""Time one run, from the moment when all hosts are ready for their first step until host 0 has written the model."""

from __future__ import annotations

import json
import math
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from time_to_loss.lab import Lab, open_lab
from time_to_loss.plan import HOSTS, SCENARIOS, Job

KILL_EVERY_S = 60.0
SILENCE_LIMIT_S = 300.0
"""A run fails if no host makes a step for so long."""
CURVE_POINTS = 40
POLL_S = 0.05


def run(job: Job) -> dict[str, Any]:
    """Train the job; return its figures. If it fails, the folder with its logs stays."""
    from time_to_loss.task import distances, held_out_loss  # late: a table that waits for cells needs no torch

    folder = Path(tempfile.mkdtemp(prefix="adpsgd-loss-"))
    job.write(folder)
    with open_lab(job, folder) as lab:
        for host in range(HOSTS):
            lab.start(host)
        while not all((folder / f"ready{host}").exists() for host in range(HOSTS)):
            _watch(lab, folder)
        before = lab.sent_bytes()
        began = time.monotonic()
        (folder / "start").touch()
        kills = _train(job, lab, folder)
        seconds, sent = time.monotonic() - began, lab.sent_bytes() - before
    steps = sorted(json.loads(line) for log in folder.glob("steps*") for line in log.read_text().splitlines())
    group = math.ceil(len(steps) / CURVE_POINTS)
    groups = (steps[first : first + group] for first in range(0, len(steps), group))
    loss = held_out_loss(job, folder / "model0.pt")
    figures = {
        "steps": job.steps,
        "loss": loss if math.isfinite(loss) else math.inf,
        "seconds": seconds,
        "last_step_s": steps[-1][0] - began,
        "sent_bytes": sent,
        "distances": distances(folder),
        "kills": kills,
        "batches": len(steps),  # with those that were lost or trained again
        "late": sum(late_s for _, _, late_s in steps) / (HOSTS * seconds),
    }
    print(f"{job.system} {job.scenario} seed {job.seed} {job.tuning}: {json.dumps(figures)}", flush=True)
    shutil.rmtree(folder)
    curve = [(each[-1][0] - began, statistics.fmean(loss for _, loss, _ in each)) for each in groups]
    return {**figures, "curve": curve}


def _train(job: Job, lab: Lab, folder: Path) -> int:
    """Wait for the model, while hosts 1 to 3 are killed in turn if the scenario says so; return the number of kills."""
    kill_at = time.monotonic() + job.size.first_kill_s if SCENARIOS[job.scenario].kills else math.inf
    kills, victim, return_at = 0, 0, math.inf
    while not (folder / "model0.pt").exists():
        if time.monotonic() >= kill_at:
            victim = 1 + kills % (HOSTS - 1)
            lab.kill(victim)
            kills, return_at, kill_at = kills + 1, kill_at + job.size.down_s, kill_at + KILL_EVERY_S
        if time.monotonic() >= return_at:
            lab.start(victim)
            return_at = math.inf
        _watch(lab, folder)
    return kills


def _watch(lab: Lab, folder: Path) -> None:
    """Wait a moment; end the program if the run has failed."""
    time.sleep(POLL_S)  # the hosts report through files, which wake nobody
    if failed := lab.failed():
        sys.exit(f"a command has failed on host {failed[0]}: see {folder}/host{failed[0]}.log")
    if time.time() - max(file.stat().st_mtime for file in folder.glob("*.json*")) > SILENCE_LIMIT_S:
        sys.exit(f"no step for {SILENCE_LIMIT_S:g} s: see the logs in {folder}")
