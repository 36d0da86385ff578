"""Run trials side by side, as many at a time as this machine's processors carry without delaying their steps."""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
import timeit
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

import torch

from speed_up.script import CONTEXT, Transformer
from speed_up.tasks import LANGUAGE, ONE, WIDE_TASKS
from speed_up.trial import Trial

USABLE = 0.85
"""Part of the cores that trials may fill. With more, steps begin to last too long."""
SCRIPT_COST, WIDE_SCRIPT_COST, DAEMON_COST = 2.0, 3.7, 1.7
"""Processor time for one step of a trial, in multiples of `_bare_step_s`: of a script, of one with a model for slow
links, and of a daemon. A script's step also has an optimizer, and wakes from its sleep with cold caches."""
EXCHANGE_COST = 20.0
"""The same for the exchanges that a slow link carries at a time, which cut the model into many pieces."""


def measure(trials: Sequence[Trial]) -> None:
    """Run the trials that have no stored result yet. The largest start first, and small ones fill the gaps."""
    waiting = [trial for trial in trials if not trial.result_file.exists()]
    if not waiting:
        return
    usable, bare_step_s = USABLE * len(os.sched_getaffinity(0)), _bare_step_s()
    cores = {trial: _cores(trial, bare_step_s) for trial in waiting}
    waiting.sort(key=lambda trial: (-cores[trial], -trial.task.batches * trial.task.epochs))
    running: dict[Future[None], Trial] = {}
    with ThreadPoolExecutor(len(waiting)) as pool:
        while waiting or running:
            free = usable - sum(cores[trial] for trial in running.values())
            if trial := next((one for one in waiting if cores[one] <= free or not running), None):
                waiting.remove(trial)
                running[pool.submit(_run_and_store, trial)] = trial
                continue
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                del running[done]
                done.result()


def _run_and_store(trial: Trial) -> None:
    result = trial.run()
    trial.result_file.write_text(json.dumps(result))
    print(trial.name, result, file=sys.stderr, flush=True)


def _cores(trial: Trial, bare_step_s: float) -> float:
    """Estimate how many cores a trial keeps busy, whose steps sleep."""
    script = WIDE_SCRIPT_COST if trial.task in WIDE_TASKS.values() else SCRIPT_COST
    daemon = 0.0 if trial.machines.name == ONE.name else DAEMON_COST
    if trial.machines.exchange_steps:
        daemon += EXCHANGE_COST / trial.machines.exchange_steps
    return (script + daemon) * bare_step_s * sum(trial.machines.speeds) / trial.step_s


def _bare_step_s() -> float:
    """Return the processor time of the language model's forward and backward pass, which tells this machine's speed."""
    torch.set_num_threads(1)
    model, text = Transformer(LANGUAGE.width), torch.zeros(LANGUAGE.batch, CONTEXT, dtype=torch.long)
    times = timeit.repeat(lambda: model(text).sum().backward(), timer=time.process_time, repeat=500, number=1)
    return statistics.median(times)
