"""Define what the simulated training algorithms share: their base class, and the step times of the nodes.

A node's step times are the same under every algorithm.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from adpsgd_node.codecs import codec_named
from adpsgd_node.errors import ConfigError
from adpsgd_node.sim.training.link import link_table
from adpsgd_node.sim.training.objective import Objective, Vector
from adpsgd_node.sim.training.record import Record
from adpsgd_node.sim.training.scenario import Shape, StepDistribution, TrainingScenario

BLOCK = 64
"""Times drawn at once for a node."""
MAX_TRACE_BYTES = 64 << 20
TRACE_FORM = "a JSON list of seconds, or one number per line"


class SimulatedTraining(ABC):
    """Base class of a simulated algorithm: `run` trains all nodes in virtual time, and fills `record`."""

    def __init__(self, scenario: TrainingScenario) -> None:
        self.scenario = scenario
        self.names = scenario.names
        self.times = StepTimes(scenario)
        self.links = link_table(scenario)
        self.objective = Objective(scenario)
        self.record = Record(scenario, self.objective)
        self._codec = codec_named(scenario.network.codec)

    @property
    def staleness_mean(self) -> float | None:
        """Return the mean staleness of gradients in updates; None if the algorithm does not measure it."""
        return None

    def round_trip(self, values: Vector) -> Vector:
        """Return `values` as the receiver decodes them; unchanged under fp32, whose rounding is not simulated."""
        if self._codec.lossless:
            return values
        encoded = self._codec.encode(values.astype(np.float32).ravel()).tobytes()
        return self._codec.decode(encoded, values.size).astype(np.float64).reshape(values.shape)

    @abstractmethod
    def run(self) -> None:
        """Train until all steps are done, or no node can continue."""


class StepTimes:
    """Step times of all nodes in seconds; each node has its own random stream."""

    def __init__(self, scenario: TrainingScenario) -> None:
        slowdowns = scenario.slowdowns
        self._distribution: StepDistribution = scenario.compute.distribution
        self._trace = np.empty(0)
        mean_s = scenario.compute.step_ms / 1e3
        if self._distribution.shape is Shape.TRACE:
            self._trace = read_trace(Path(self._distribution.path))
            mean_s = float(self._trace.mean())
        self.mean_s: list[float] = [mean_s * slowdowns.get(node, 1.0) for node in range(scenario.nodes)]
        """Mean step time of each node in seconds."""
        self._random = [np.random.default_rng([scenario.seed, 1, node]) for node in range(scenario.nodes)]
        self._waiting: list[list[float]] = [[] for _ in range(scenario.nodes)]  # drawn and not used, the next one last
        self._factors = [slowdowns.get(node, 1.0) for node in range(scenario.nodes)]

    def next_s(self, node: int) -> float:
        """Return the seconds that the next step of `node` takes."""
        if self._distribution.shape is Shape.CONSTANT:
            return self.mean_s[node]
        waiting = self._waiting[node]
        if not waiting:
            waiting += self._drawn(node)
        return waiting.pop()

    def next_of(self, nodes: Sequence[int]) -> npt.NDArray[np.float64]:
        """Return the seconds that the next step of each of `nodes` takes."""
        return np.array([self.next_s(node) for node in nodes])

    @property
    def ideal_rate(self) -> float:
        """Steps per second of all nodes together if none ever waits."""
        return sum(1.0 / mean_s for mean_s in self.mean_s)

    def _drawn(self, node: int) -> list[float]:
        """Draw the next `BLOCK` step times, in reverse order because `next_s` takes the last one."""
        rng = self._random[node]
        if self._distribution.shape is Shape.TRACE:
            times = self._factors[node] * rng.choice(self._trace, BLOCK)
        else:
            sigma = self._distribution.sigma
            times = self.mean_s[node] * np.exp(sigma * rng.standard_normal(BLOCK) - sigma * sigma / 2)
        drawn: list[float] = times[::-1].tolist()
        return drawn


def read_trace(path: Path) -> npt.NDArray[np.float64]:
    """Read measured step times in seconds. Raises `ConfigError` with the file, the line and what was expected."""
    try:
        with path.open(encoding="utf-8") as file:
            text = file.read(MAX_TRACE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read the trace {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"the trace {path} is not a text file: expected {TRACE_FORM}") from None
    if len(text) > MAX_TRACE_BYTES:
        raise ConfigError(f"the trace {path} is larger than {MAX_TRACE_BYTES} bytes: give a shorter one")
    times = _parsed(path, text)
    if not times:
        raise ConfigError(f"the trace {path} is empty: expected {TRACE_FORM}")
    for place, time in enumerate(times, 1):
        if isinstance(time, bool) or not isinstance(time, int | float) or not 0 < time < float("inf"):
            raise ConfigError(f"value {place} of the trace {path} is {time!r}: expected {TRACE_FORM}, each above 0")
    return np.array(times, dtype=np.float64)


def _parsed(path: Path, text: str) -> list[object]:
    """Return the values of a JSON list, or of one JSON value per line. Raises `ConfigError`."""
    if text.lstrip().startswith("["):
        texts = {1: text}
    else:
        texts = {number: line for number, line in enumerate(text.splitlines(), 1) if line.strip()}
    found: list[object] = []
    for number, part in texts.items():
        try:
            value = json.loads(part)
        except ValueError:
            raise ConfigError(f"line {number} of the trace {path} cannot be parsed: expected {TRACE_FORM}") from None
        found += value if isinstance(value, list) else [value]
    return found
