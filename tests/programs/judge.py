"""Judge whether two nodes have trained a program as one machine does."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from programs.catalog import Program

MAX_SHIFT = 0.04
"""Part of the run by which a rate may come early or late: a node hears of the other's last steps with a delay."""
RATE_TOLERANCE = 0.005
"""Relative to the highest rate of a parameter group."""
MOST_SAMPLES, LEAST_SAMPLES = 0.9, 0.98
"""Parts of one machine's samples: the most that one node may train, and the least that both must."""
MOST_DIVIDED_SAMPLES = 0.6
"""The most that one node may train of a program that accumulates gradients."""
LOSS_MARGIN = 1.05
"""Single runs of tiny models differ by a few percent, so this only finds a training that is broken."""
MAX_DISAGREEMENT = 0.001
"""The default of --tolerance."""
MAX_DISTANCE_OF_AVERAGE = 0.005
"""An average trails the weights, and ultralytics saves it in float16."""
SAVED_BEFORE_THE_END = "was written before the nodes agreed"
"""No node knows which epoch of a loop of unknown length is the last. So the last file of such a program has that
epoch's model, on which the nodes agree within --tolerance, and a warning may say that it is not the final one."""


class Step(NamedTuple):
    position: float
    """The part of the training that is done."""
    rates: list[float]
    """The program's own rate for each parameter group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    batches: int
    """Backward passes. These count the samples, however many of them make an optimizer step."""
    steps: list[Step]
    loss: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    alone: Machine
    nodes: list[Machine]
    distances: list[float]
    """Between each node's last file and its copy of the run's model, relative to the model's norm."""
    disagreement: float
    """The distance between these two copies."""
    warnings: list[str]
    is_backward_only: bool
    """Whether the nodes have shared only the backward passes, and have not repeated iterations."""

    @property
    def most_samples(self) -> float:
        """The samples of the busiest node, as a part of one machine's."""
        return max(node.batches for node in self.nodes) / self.alone.batches

    @property
    def loss(self) -> float:
        return max(node.loss for node in self.nodes)


def warnings_in(log: str) -> list[str]:
    """Return the errors of a log, and its warnings about the script. Others may be due to a busy machine."""
    return list(dict.fromkeys(re.findall(r" (?:WARNING \S+ from-script|ERROR +\S+ \S+): (.*)", log)))


def faults(program: Program, result: Result) -> Iterator[str]:
    """Yield a sentence for each way in which the nodes have not trained as one machine."""
    alone = result.alone
    if result.most_samples > (MOST_DIVIDED_SAMPLES if program.accumulates else MOST_SAMPLES):
        yield f"one node has trained {result.most_samples:.0%} of one machine's samples"
    if (together := sum(node.batches for node in result.nodes) / alone.batches) < LEAST_SAMPLES:
        yield f"both nodes together have trained only {together:.0%} of one machine's samples"
    if not result.disagreement <= MAX_DISAGREEMENT:
        yield f"the nodes have ended with models that differ by {result.disagreement:.1e} of their norm"
    for name, node, distance in zip("ab", result.nodes, result.distances, strict=True):
        # The run of a loop of unknown length has no target, and so no part that is done.
        placed = node.steps if program.shows_length else []
        if wrong := [fault for step in placed if (fault := _wrong_rate(step, alone))]:
            yield f"node {name} has a wrong rate in {len(wrong)} of {len(node.steps)} steps, first {wrong[0]}"
        if not program.has_trainer and [step.rates for step in node.steps] != [step.rates for step in alone.steps]:
            yield f"node {name} has not made one machine's {len(alone.steps)} steps at its rates, but {len(node.steps)}"
        if placed and (end := placed[-1].position) < 1 - MAX_SHIFT:
            yield f"node {name} has made its last step at {end:.0%} of the run"
        if not node.loss <= LOSS_MARGIN * alone.loss:
            yield f"node {name} has a held-out loss of {node.loss:.4g}, and one machine of {alone.loss:.4g}"
        if not distance <= _allowed_distance(program):
            yield f"{program.last_file} of node {name} differs from the run's model by {distance:.1e} of its norm"
    for warning in result.warnings:
        if program.shows_length or SAVED_BEFORE_THE_END not in warning:
            yield f"a node warns: {warning}"


def _allowed_distance(program: Program) -> float:
    """Return how far a program's last file may be from the run's model."""
    if program.saves_average:
        return MAX_DISTANCE_OF_AVERAGE
    return 0 if program.shows_length else MAX_DISAGREEMENT


def _wrong_rate(step: Step, alone: Machine) -> str:
    """Describe a rate that one machine does not have near the step's position; empty if there is none."""
    near = [one.rates for one in alone.steps if abs(one.position - min(1, step.position)) <= MAX_SHIFT]
    for group, rate in enumerate(step.rates):
        low, high = min(rates[group] for rates in near), max(rates[group] for rates in near)
        tolerance = RATE_TOLERANCE * max(one.rates[group] for one in alone.steps)
        if not low - tolerance <= rate <= high + tolerance:
            return f"{rate:.3g} at {step.position:.0%} of the run, where one machine has {low:.3g} to {high:.3g}"
    return ""
