"""Run trials side by side, as many at a time as this machine's processors carry without delaying their steps."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Collection, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

from machine import busy_s

from speed_up.tasks import ONE, WIDE_TASKS
from speed_up.trial import Trial

USABLE = 0.85
"""Part of the cores that trials may fill. With more, steps begin to last too long."""
SCRIPT_COST, WIDE_SCRIPT_COST, DAEMON_COST = 2.0, 3.7, 1.7
"""Processor time for one step of a trial, relative to each other: of a script, of one with a model for slow links, and
of a daemon. The first trial shows what that comes to on this machine."""
EXCHANGE_COST = 20.0
"""The same for the exchanges that a slow link carries at a time, which cut the model into many pieces."""
START_S, WATCH_S = 30.0, 10.0
"""Time after which the first trial trains, and for which its load is then measured."""


def measure(trials: Sequence[Trial]) -> None:
    """Run the trials that have no stored result yet. The largest start first, and small ones fill the gaps."""
    waiting = [trial for trial in trials if not trial.result_file.exists()]
    if not waiting:
        return
    usable, cores_per_cost = USABLE * len(os.sched_getaffinity(0)), 0.0
    waiting.sort(key=lambda trial: (-_cost(trial), -trial.task.batches * trial.task.epochs))
    running: dict[Future[None], Trial] = {}
    with ThreadPoolExecutor(len(waiting)) as pool:
        while waiting or running:
            free = usable / cores_per_cost - sum(map(_cost, running.values())) if cores_per_cost else 0.0
            if trial := next((one for one in waiting if _cost(one) <= free or not running), None):
                waiting.remove(trial)
                running[pool.submit(_run_and_store, trial)] = trial
                cores_per_cost = cores_per_cost or _busy_cores(running) / _cost(trial)
                continue
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                del running[done]
                done.result()


def _run_and_store(trial: Trial) -> None:
    result = trial.run()
    trial.result_file.write_text(json.dumps(result))
    print(trial.name, result, file=sys.stderr, flush=True)


def _cost(trial: Trial) -> float:
    """Estimate the load of a trial whose steps sleep, relative to that of other trials."""
    script = WIDE_SCRIPT_COST if trial.task in WIDE_TASKS.values() else SCRIPT_COST
    daemon = 0.0 if trial.machines.name == ONE.name else DAEMON_COST
    if trial.machines.exchange_steps:
        daemon += EXCHANGE_COST / trial.machines.exchange_steps
    return (script + daemon) * sum(trial.machines.speeds) / trial.step_s


def _busy_cores(running: Collection[Future[None]]) -> float:
    """Return how many cores are busy once a trial trains; 0 if it has ended before that could be measured."""
    wait(running, timeout=START_S)
    before, began = busy_s(), time.monotonic()
    return 0.0 if wait(running, timeout=WATCH_S).done else (busy_s() - before) / (time.monotonic() - began)
