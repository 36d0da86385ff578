"""The parts of the proof: what each does, what to expect of it, and what it means if that does not hold."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from statistics import mean

from gpu.large import LARGE, measure_loss, measure_speed, survive_events
from gpu.processes import Found, Runner, device_count
from gpu.runs import Bench
from gpu.short import HABITS, PATTERNS, check_habit, check_pattern

__all__ = ["GROUPS", "SCRIPTS", "SIDE_BY_SIDE", "Part", "parts"]

SCHEDULE_ERROR = 0.04
"""Most that a schedule may differ from the part of all batches that has been trained."""
SETTLING_BATCHES = 20
"""After a restart, a schedule may take so many batches to catch up, as the first steps overflow."""

GROUPS = ("pages", "exact", "joined", "ranks", "patterns", "habits", "speed", "loss", "events", "stacks")
SIDE_BY_SIDE = ("patterns", "habits")
"""The groups whose parts measure no time, and need little memory."""
WITH_EVENTS = ("gpt", "bert")
RANKS = {"a": 2, "b": 1}
"""Ranks of the two nodes in the group `ranks`."""
SCRIPTS = (*PATTERNS, *HABITS, *LARGE)

_OF_SCRIPTS = {
    "patterns": (
        PATTERNS,
        check_pattern,
        "the script finds its results right, or is refused with the true reason",
        "the first lines of the script say what it checks",
    ),
    "habits": (
        HABITS,
        check_habit,
        "about the loss of plain Python, without a warning",
        "--auto does not follow this habit on the device",
    ),
    "speed": (
        LARGE,
        measure_speed,
        "the node exchanges, and computes less than plain Python",
        "the nodes have not shared the training: see their logs",
    ),
    "loss": (
        LARGE,
        measure_loss,
        "the loss of plain Python, without a warning",
        "the nodes train another model than one machine",
    ),
    "events": (
        WITH_EVENTS,
        survive_events,
        "the loss of plain Python, after a kill and a stop",
        "a restart has lost a part of the model or of the optimizer's state",
    ),
}


@dataclass(frozen=True, slots=True)
class Part:
    """One line of the result."""

    name: str
    expect: str
    if_not: str
    run: Callable[[], Found]


def parts(runner: Runner, bench: Bench, group: str, only: Collection[str]) -> Iterator[Part]:
    """Yield the parts of a group in order. only: if not empty, the names of the scripts to run."""
    if group not in _OF_SCRIPTS:
        yield from _own_parts(runner, group)
        return
    scripts, check, expect, if_not = _OF_SCRIPTS[group]
    for name in scripts:
        if name in only or not (only or (name == "qlora" and not bench.on_gpu)):  # its optimizer pages GPU memory
            yield Part(f"{group}: {name}", expect, if_not, functools.partial(check, bench, name))


def _own_parts(runner: Runner, group: str) -> Iterator[Part]:
    if group == "pages":
        yield Part(
            "host memory can be page-locked, and copies do not block",
            "a call takes under half of its copy's time, and item() in between waits for one piece of 32 MiB at most",
            "the driver does not lock memory here (WSL2, Jetson, confidential computing): steps wait for copies",
            lambda: {"ok": False, **runner.run("pages", "pages", "a")["a"]},
        )
    if group == "exact":
        yield _exact(
            runner, "in fp32", "a delta was lost, torn or doubled on its way to or from the device", run="exact-fp32"
        )
        yield _exact(
            runner,
            "in bf16",
            "what rounding takes away is lost: see the module model_buffer/staged.py",
            run="exact-bf16",
            dtype="bfloat16",
        )
        yield _exact(
            runner,
            "after a join() that failed",
            "the failed call has left memory locked, or a tensor in the place of the model's",
            run="exact-again",
            **{"fail-first": 1},
        )
    if group == "joined":
        yield _exact(
            runner,
            "though the script replaces its parameters after each step",
            "a copy read memory that belonged to another tensor by then: StreamCopyEngine must hold it",
            run="replaced",
            replace=1,
        )
        yield _exact(
            runner,
            "though no host memory can be page-locked",
            "the slower way of copying is wrong: see StreamCopyEngine",
            run="pageable",
            pageable=1,
        )
        yield Part(
            "a CUDA graph can be captured after join(), beside frozen layers and a checkpoint",
            "the capture succeeds, and its replays train",
            "a thread of this process called the device meanwhile: all calls belong into SteppedReader",
            lambda: {"ok": False, **runner.run("capture", "capture", "a")["a"]},
        )
        yield Part(
            "steps that a fused optimizer leaves out do not count",
            "the node counts as many steps as the optimizer applied",
            "what the gradient scaler found is read wrongly: see LeftOutSteps",
            lambda: {"ok": False, **runner.run("scaled", "scaled", "a")["a"]},
        )
        yield Part(
            "an unchanged script with fp16, a scheduler and a DataLoader goes on after a crash",
            f"though steps overflow, the schedule stays within {SCHEDULE_ERROR:.0%} of the run's progress, and the "
            "loss falls to a tenth",
            "the schedule moves wrongly when the gradient scaler skips a step, or --auto does not follow the script",
            lambda: _unchanged(runner),
        )
    if group == "ranks":
        yield _ranked(runner, "two ranks in step", "the ranks of a node did not add the same deltas at the same step")
        if runner.device == "cpu" or device_count(runner.device) >= RANKS["a"]:  # gloo shards no model on a GPU
            yield _ranked(
                runner,
                "two ranks that shard the model",
                "a rank has copied other rows than its own: see CopyingReplica",
                sharded=1,
            )
    if group == "stacks":
        yield Part(
            "real fine-tuning stacks train on two nodes, through a late join, a checkpoint and a kill",
            "each ends near the loss of its script alone, and no usual step waits for the device",
            "a library is missing, or does something else on a GPU than on the simulated device: see the faults",
            runner.run_rehearsal,
        )


def _exact(runner: Runner, how: str, if_not: str, *, run: str, **options: object) -> Part:
    def prove() -> Found:
        nodes = runner.run("exact", run, "ab", elements=1 << 14 if runner.small else 1 << 22, **options)
        return {"ok": all(one.get("ok") for one in nodes.values()), **nodes}

    return Part(f"two nodes end at the average, {how}", "the average that arithmetic gives", if_not, prove)


def _ranked(runner: Runner, which: str, if_not: str, sharded: int = 0) -> Part:
    def prove() -> Found:
        elements = 1 << 14 if runner.small else 1 << 22
        nodes = runner.run("ranks", f"ranks-{sharded}", "ab", RANKS, elements=elements, sharded=sharded)
        return {"ok": all(one.get("ok") for one in nodes.values()), **nodes}

    return Part(f"a node of {which} and one of one end at the average", "what arithmetic gives", if_not, prove)


def _unchanged(runner: Runner) -> Found:
    found = runner.run_unchanged()
    if "failed" in found:
        return {"ok": False, **found}
    batches = found["batches"]
    restart = sum(not batch["restarted"] for batch in batches)
    skipped = sum(batch["skipped"] for batch in batches[restart:])
    error = max(
        abs(batch["schedule"] - number / len(batches))
        for number, batch in enumerate(batches)
        if not restart <= number < restart + SETTLING_BATCHES
    )
    first, last = (mean(batch["loss"] for batch in some) for some in (batches[:10], batches[-10:]))
    return {
        "ok": skipped > 0 and error <= SCHEDULE_ERROR and last < first / 10,
        "batches before and after the crash": f"{restart}, {len(batches) - restart}",
        "steps skipped after the restart": skipped,
        "largest error of the schedule": round(error, 3),
        "loss, first and last": f"{first:.4f}, {last:.4f}",
    }
