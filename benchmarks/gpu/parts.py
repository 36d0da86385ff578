"""The parts of the proof: what each does, what to expect of it, and what it means if that does not hold."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from statistics import mean
from typing import Any

from gpu.processes import Found, Runner, device_count

__all__ = ["GROUPS", "Part", "parts"]

RATE = {"tiny": 0.0, "110M": 0.98, "1B": 0.97}
"""Least part of the steps a second that a node may leave."""
PERCENTILE = 1.05
"""Most that it may add to the 99th percentile of a step."""
DEVICE_SHARE = 0.06
SCHEDULE_ERROR = 0.04
"""Most that a schedule may differ from the part of all batches that has been trained."""
SETTLING_BATCHES = 20
"""After a restart, a schedule may take so many batches to catch up, as the first steps overflow."""

GROUPS = ("pages", "exact", "habits", "ranks", "speed", "stacks")
RANKS = {"a": 2, "b": 1}
"""Ranks of the two nodes in the group `ranks`."""


@dataclass(frozen=True, slots=True)
class Part:
    """One line of the result."""

    name: str
    expect: str
    if_not: str
    run: Callable[[], Found]


def parts(runner: Runner, seconds: float, groups: tuple[str, ...]) -> Iterator[Part]:
    """Yield the parts of these groups in order. seconds: duration of each measurement."""
    if "pages" in groups:
        yield Part(
            "host memory can be page-locked, and copies do not block",
            "a call takes under half of its copy's time, and item() in between waits for one piece of 32 MiB at most",
            "the driver does not lock memory here (WSL2, Jetson, confidential computing): steps wait for copies",
            lambda: {"ok": False, **runner.run("pages", "pages", "a")["a"]},
        )
    if "exact" in groups:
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
    if "habits" in groups:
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
    if "ranks" in groups:
        yield _ranked(runner, "two ranks in step", "the ranks of a node did not add the same deltas at the same step")
        if runner.device == "cpu" or device_count(runner.device) >= RANKS["a"]:  # gloo shards no model on a GPU
            yield _ranked(
                runner,
                "two ranks that shard the model",
                "a rank has copied other rows than its own: see CopyingReplica",
                sharded=1,
            )
    if "speed" in groups:
        for size in ["tiny"] if runner.small else ["110M", "1B"]:
            for names in ("a", "ab"):
                yield Part(
                    f"steps of {size} parameters, {len(names)} on the device, loss.item() in each",
                    f"{RATE[size]:.0%} of the steps a second without a node, the 99th percentile of a step at most "
                    f"{PERCENTILE} times, {DEVICE_SHARE:.0%} of the parameters' memory",
                    "the training thread waits: compare `ms of item() meanwhile` above, and profile a step",
                    lambda size=size, names=names: _speed(runner, size, names, seconds),  # type: ignore[misc]
                )
    if "stacks" in groups:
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


def _speed(runner: Runner, size: str, names: str, seconds: float) -> Found:
    given: dict[str, Any] = {"size": size, "seconds": seconds}
    alone = runner.run("speed", f"{size}-{names}-alone", names, **given)
    return _compared(alone, runner.run("speed", f"{size}-{names}-joined", names, joined=1, **given), size)


def _compared(alone: dict[str, Found], joined: dict[str, Found], size: str) -> Found:
    """Compare the speed with a node to that without."""
    both = {"without": alone, "with": joined}
    if any("failed" in one for nodes in both.values() for one in nodes.values()):
        return {"ok": False, **both}

    def least(nodes: dict[str, Found], key: str) -> float:
        return min(float(one[key]) for one in nodes.values())

    rate = least(joined, "steps/s") / least(alone, "steps/s")
    slowest = least(joined, "ms a step, 99th percentile") / least(alone, "ms a step, 99th percentile")
    device = max(float(one.get("device memory, part of the parameters", 0)) for one in joined.values())
    exchanged = len(joined) == 1 or all(one["exchanges"] > 0 for one in joined.values())
    fast = size == "tiny" or (rate >= RATE[size] and slowest <= PERCENTILE)
    return {
        "ok": fast and exchanged and device <= DEVICE_SHARE,
        "part of the steps/s": round(rate, 3),
        "99th percentile, times that without": round(slowest, 3),
        **both,
    }
