"""Compare the five large workloads on nodes with the same scripts under plain Python.

Two nodes on one card fill each other's waits, so their times say little. The times come from one node that has the card
to itself, beside a peer that only exchanges. Loss and the share of real iterations come from two nodes that train.
"""

from __future__ import annotations

import contextlib
import statistics
from collections import Counter
from dataclasses import dataclass
from typing import Any

from gpu.processes import Found
from gpu.runs import UNFINISHED, WORKLOADS, Bench, Script

__all__ = ["LARGE", "Times", "measure_loss", "measure_speed", "survive_events"]

LARGE = {
    "gpt": Script(WORKLOADS / "gpt.py"),
    "resnet": Script(WORKLOADS / "resnet.py"),
    "bert": Script(WORKLOADS / "trainer.py", ("bert",)),
    "lora": Script(WORKLOADS / "trainer.py", ("lora",)),
    "full": Script(WORKLOADS / "trainer.py", ("full",)),
}
REAL_EXCESS, DRY_PART, REAL_SHARE = 0.02, 0.05, 0.55
PARAMETER_PART, PEAK_PART = 0.05, 0.02
"""The aims. A part that misses one says so, but fails only if a result is wrong."""
WRONG_LOSS = 1.05
"""A loss is wrong above so many times that of the worst seed."""
SEEDS = 3
WARM_UP = 0.1
"""This first part of the iterations is not timed, as it has the join, and cuDNN's search for kernels."""
LEAST_IDLE_S = 0.02
"""The small workloads would otherwise end before the nodes have shared much."""

Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Times:
    """The timed iterations of one script."""

    real_ms: float
    """The time of all real iterations, and of the dry ones that end with a real optimizer step."""
    backward_passes: int
    real_steps: int
    micro_batches_ms: list[float]
    """The times of the real iterations that no optimizer step follows."""
    dry_ms: list[float]

    @classmethod
    def of(cls, result: Result) -> Times:
        times, passes, steps = result["iterations_ms"], Counter(result["passes"]), Counter(result["steps"])
        timed = [number for number in range(round(WARM_UP * len(times)), len(times)) if number not in result["untimed"]]
        return cls(
            real_ms=sum(times[number] for number in timed if passes[number] or steps[number]),
            backward_passes=sum(passes[number] for number in timed),
            real_steps=sum(steps[number] for number in timed),
            micro_batches_ms=[times[number] for number in timed if passes[number] == 1 and not steps[number]],
            dry_ms=[times[number] for number in timed if not (passes[number] or steps[number])],
        )

    @property
    def iteration_ms(self) -> float:
        return self.real_ms / self.backward_passes

    def time_for(self, other: Times) -> float:
        """Return the time that this script would take for the backward passes and optimizer steps of another one."""
        pass_ms = statistics.mean(self.micro_batches_ms or [self.iteration_ms])
        step_ms = (self.real_ms - pass_ms * self.backward_passes) / self.real_steps
        return pass_ms * other.backward_passes + step_ms * other.real_steps


def measure_speed(bench: Bench, name: str) -> Found:
    """Time a workload under plain Python, and then on a node beside a peer that does not compute."""
    bench.write_tokens()
    with bench.plain(f"{name}-timed", LARGE[name]) as machine:
        plain = machine.result()
    alone = Times.of(plain)
    idle_s = max(LEAST_IDLE_S, alone.iteration_ms / 1000)
    with bench.two_nodes(f"{name}-speed", LARGE[name], idle_s=idle_s) as (first, peer):
        node = first.result()
        peer.wait_for_code(0)
        exchanges = first.metric("adpsgd_exchanges_total", 'outcome="complete"')
        waited_s = first.metric("adpsgd_device_wait_seconds_total")
    shared = Times.of(node)
    excess = shared.real_ms / alone.time_for(shared) - 1
    dry_ms = statistics.mean(shared.dry_ms or [0.0])
    more_bytes = node["device_bytes"] - plain["device_bytes"]
    allowed_bytes = PARAMETER_PART * plain["parameter_bytes"] + PEAK_PART * plain["device_bytes"]
    aims = {
        "real iteration": excess <= REAL_EXCESS,
        "dry iteration": dry_ms <= DRY_PART * alone.iteration_ms,
        "memory": more_bytes <= allowed_bytes,
    }
    return {
        "ok": exchanges > 1 and len(node["passes"]) < len(plain["passes"]),
        "missed aims": [aim for aim, is_met in aims.items() if not is_met],
        "trained parameters, millions": round(plain["trained_parameters"] / 1e6, 1),
        "plain Python's iteration, ms": round(alone.iteration_ms, 2),
        "a real iteration": f"{excess:+.1%}, {shared.backward_passes} timed",
        "a dry iteration": f"{dry_ms:.2f} ms, {dry_ms / alone.iteration_ms:.1%}, {len(shared.dry_ms)} timed",
        "exchanges": f"{exchanges:.0f} in {node['ended'] - node['began']:.1f} s",
        "the device has waited for copies, s": round(waited_s, 3),
        "device memory, MB": f"{plain['device_bytes'] / 1e6:.0f} {more_bytes / 1e6:+.0f}",
        "the aim for that, MB": f"{allowed_bytes / 1e6:+.0f}",
        "s before and after the loop": _start_and_end(node),
        "the same under plain Python": _start_and_end(plain),
    }


def measure_loss(bench: Bench, name: str) -> Found:
    """Train a workload on two nodes that share the device, and beside them under plain Python with several seeds."""
    bench.write_tokens()
    with bench.two_nodes(f"{name}-loss", LARGE[name]) as machines:
        alone = []
        for seed in range(SEEDS):
            with bench.plain(f"{name}-seed-{seed}", LARGE[name].with_seed(seed)) as machine:
                alone.append(machine.result())
        nodes = [machine.result() for machine in machines]
    losses = [result["loss"] for result in alone]
    shares = [len(node["passes"]) / len(alone[0]["passes"]) for node in nodes]
    loss, warnings = max(node["loss"] for node in nodes), [line for node in nodes for line in node["warnings"]]
    aims = {"loss": loss <= max(losses), "real iterations": nodes[0]["micro_batches"] == 1 or max(shares) <= REAL_SHARE}
    return {
        "ok": loss <= WRONG_LOSS * max(losses) and not warnings,
        "missed aims": [aim for aim, is_met in aims.items() if not is_met],
        "held-out loss, plain Python": ", ".join(f"{one:.4f}" for one in losses),
        "held-out loss, nodes": ", ".join(f"{node['loss']:.4f}" for node in nodes),
        "real iterations": ", ".join(f"{share:.0%}" for share in shares),
        "warnings": warnings,
    }


def survive_events(bench: Bench, name: str) -> Found:
    """Kill one of two nodes after a quarter of a workload, stop both after half of it, and start them again."""
    bench.write_tokens()
    with contextlib.ExitStack() as stack:
        first, second = stack.enter_context(bench.two_nodes(f"{name}-events", LARGE[name]))
        plain = stack.enter_context(bench.plain(f"{name}-undisturbed", LARGE[name]))
        with first.held(), second.held():
            alone = plain.result()
        iterations = len(alone["iterations_ms"])
        first.wait_until(lambda: first.progress()[0] >= iterations / 4, "the kill")
        with first.held():  # or else it would end the run alone
            second.kill()
            second.start()
            second.wait_until(lambda: second.progress()[1] > 1, "it trains again")
        first.wait_until(lambda: first.progress()[0] >= iterations / 2, "the stop")
        for machine in (first, second):
            machine.stop()
        for machine in (first, second):
            machine.wait_for_code(UNFINISHED)
        for machine in (first, second):
            machine.start()
        nodes = [machine.result() for machine in (first, second)]
    return {
        "ok": max(node["loss"] for node in nodes) <= WRONG_LOSS * alone["loss"],
        "held-out loss, plain Python": round(alone["loss"], 4),
        "held-out loss, nodes": ", ".join(f"{node['loss']:.4f}" for node in nodes),
        "real iterations after the stop": ", ".join(f"{len(node['passes'])} of {iterations}" for node in nodes),
        "warnings after the stop": [line for node in nodes for line in node["warnings"]],
    }


def _start_and_end(result: Result) -> str:
    return f"{result['start_s']:.1f}, {result['end_s']:.1f}"
