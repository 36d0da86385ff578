"""Vary a scenario over all combinations of node counts, topologies, stragglers and algorithms."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.setting import convert
from adpsgd_node.sim.training.scenario import SimulatedAlgorithm, TrainingScenario

SWEPT = ("nodes", "algorithm", "topology", "straggler")
"""Settings that can vary, in the order in which the values of a combination are applied."""
MAX_RUNS = 1000
"""Most simulations of one sweep."""


@dataclass(frozen=True, slots=True)
class Sweep:
    """One setting to vary, and its values in the order given."""

    name: str
    values: tuple[str, ...]


def read_sweep(text: str) -> Sweep:
    """Parse `nodes=8,16`. Raises `ConfigError` with the settings that can vary."""
    name, _, listed = text.partition("=")
    values = tuple(value.strip() for value in listed.split(",") if value.strip())
    if name not in SWEPT or not values:
        raise ConfigError(f"--sweep {text!r}: expected NAME=VALUE,VALUE,... with NAME one of {', '.join(SWEPT)}")
    if len(set(values)) < len(values):
        raise ConfigError(f"--sweep {text!r} lists a value twice: list each value once")
    return Sweep(name, values)


def variations(scenario: TrainingScenario, sweeps: Sequence[Sweep]) -> Iterator[TrainingScenario]:
    """Yield the scenario in every combination of the values swept; the last sweep varies fastest."""
    names = [sweep.name for sweep in sweeps]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"--sweep {name} is given twice: list all its values in one, such as {name}=A,B")
    if (runs := math.prod(len(sweep.values) for sweep in sweeps)) > MAX_RUNS:
        raise ConfigError(f"--sweep asks for {runs} simulations, more than {MAX_RUNS}: leave out some values")
    for values in itertools.product(*(sweep.values for sweep in sweeps)):
        chosen = dict(zip(names, values, strict=True))
        varied = scenario
        for name in SWEPT:
            if name in chosen:
                varied = _varied(varied, name, chosen[name])
        yield varied


def _varied(scenario: TrainingScenario, name: str, value: str) -> TrainingScenario:
    """Return the scenario with one setting changed."""
    match name:
        case "nodes":
            nodes = convert("nodes", int, value)
            assert isinstance(nodes, int)
            return replace(scenario, nodes=nodes)
        case "algorithm":
            algorithm = convert("algorithm", SimulatedAlgorithm, value)
            assert isinstance(algorithm, SimulatedAlgorithm)
            return replace(scenario, algorithm=algorithm)
        case "topology":
            return replace(scenario, topology=value)
        case _:  # the last node is the straggler: the first may be a parameter server
            slow = (*scenario.compute.slow, f"n{scenario.nodes - 1}={value}")
            return replace(scenario, compute=replace(scenario.compute, slow=slow))
