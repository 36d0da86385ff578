"""Check that the nodes have found the script's training loader, its loop over epochs, and its length."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator

from oracle.restarts.habits import NOISE_BATCHES, NOISES, PHASES
from oracle.restarts.plan import EPOCHS, Plan
from oracle.restarts.script import files
from oracle.restarts.training import SHARED_STEPS, repeatable
from oracle.restarts.trial import Trial
from oracle.spelling import SCRIPT
from oracle.trial import Notes

BATCH = 4
_SUMMARY = re.compile(r" data: +(?P<data>.*)\n(?:.*\n)*?.* loop: +(?P<loop>.*)\n(?:.*\n)*?.* target: +(?P<target>.*)")


def wrong_understanding(trial: Trial) -> Iterator[str]:
    summaries = [summary for log in trial.logs.values() for summary in _SUMMARY.finditer(log)]
    if not summaries:
        yield "summary: no node has shown what it has understood"
    yield from dict.fromkeys(fault for summary in summaries for fault in _faults(trial.plan, **summary.groupdict()))
    for name, notes in trial.nodes.items():
        yield from (f"noise: on {name}, {fault}" for fault in _wrong_noise(trial.plan, notes))
    yield from _repeated_rows(trial)
    yield from _wrong_last_target(trial)


def _has_option(plan: Plan) -> bool:
    return f"--epochs={EPOCHS}" in plan.options


def _wrong_last_target(trial: Trial) -> Iterator[str]:
    """Yield a fault if the target that the scripts have given the run is not the length of the whole training."""
    plan = trial.plan
    allowed = {BATCH * plan.steps * EPOCHS}
    if plan.outer_loop == "stages" or _has_option(plan):
        allowed.add(0)
    for name, notes in trial.nodes.items():
        for note in notes:
            if note["point"] == "exit" and note["target"] not in allowed:
                yield f"target: {name} ends with a target of {note['target']} samples"


def _faults(plan: Plan, data: str, loop: str, target: str) -> Iterator[str]:
    """Yield what is wrong in the summary of one start. No start may differ from another, wherever it has resumed."""
    if f"with {BATCH * plan.steps} samples in an epoch" not in data:
        yield f"summary: the data are {data!r}"
    lines = files(plan)[SCRIPT].splitlines()
    place = re.search(rf"{SCRIPT}:(\d+)", loop)
    # The epochs of all stages together are those of the run.
    headers = ("for epoch in", "for stage in") if plan.outer_loop == "stages" else ("for epoch in",)
    if place is None or not lines[int(place[1]) - 1].lstrip().startswith(headers):
        yield f"summary: the loop is {loop!r}"
    # Only the second round shows that the loop around the phases has one training pass in each.
    may_be_unknown = plan.outer_loop in ("stages", PHASES) and not _has_option(plan)
    if target != f"{EPOCHS} epochs" and not (may_be_unknown and target.startswith("not yet known")):
        yield f"summary: the target is {target[:40]!r}"


def _wrong_noise(plan: Plan, notes: Notes) -> Iterator[str]:
    """Yield the first two steps in a row whose noise is not what the script's own loader gives."""
    if not plan.noise:
        return
    relevant = [note for note in notes if note["point"] in ("epoch begins", "step", "no-op")]
    for first, second in itertools.pairwise(relevant):
        if "noise" not in first or "noise" not in second:
            continue
        if second["point"] == "no-op" and second["noise"] == first["noise"]:  # a dry iteration has had a copy
            continue
        if second["noise"] != (first["noise"] + NOISES[plan.noise].stride) % NOISE_BATCHES:
            yield f"batch {second['noise']} follows batch {first['noise']} in epoch {second['epoch']}"
            return


def _repeated_rows(trial: Trial) -> Iterator[str]:
    """Yield a fault if the nodes have trained the same rows, instead of sharing them.

    A node may train a row just before or after that row's epoch, so only the whole run's count is exact.
    """
    plan = trial.plan
    if plan.nodes == 1 or "--no-adascale" not in plan.options:  # the gain's extra samples repeat rows
        return
    lost = repeatable(trial)
    steps = [note for notes in trial.nodes.values() for note in notes if note["point"] == "step"]
    visits = Counter(row for step in steps if step["stamp"] not in lost for row in step["rows"])
    repeated = sum(max(0, count - EPOCHS) for count in visits.values())
    # A script that resumes within an epoch chooses the remaining rows by itself.
    allowed_steps = plan.steps * len(plan.stops) if plan.resumes_within_epoch else 0
    if repeated > BATCH * (allowed_steps + SHARED_STEPS * (1 + len(plan.stops))):
        yield f"rows: the nodes have had {repeated} samples of rows that they had trained {EPOCHS} times already"
