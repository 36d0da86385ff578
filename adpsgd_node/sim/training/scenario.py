"""Define the settings of a simulated training: nodes, algorithm, step times, links, loss and crashes.

Some settings have a short notation, which is parsed here too: `n3=10`, `n3@20`, `lognormal:0.3`.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.core.topology import TOPOLOGIES
from adpsgd_node.settings.quantity import Bytes, BytesPerSecond, Megabits, Milliseconds, Seconds
from adpsgd_node.settings.setting import SettingError

MAX_NODES = 4096
"""Most nodes of one simulation: on a complete graph, the number of edges grows with their square."""
MAX_STEPS_TOTAL = 100_000_000
"""Most steps of all nodes together; simulating them takes about an hour."""
MAX_DIMENSION = 65_536
STABLE_LEARNING_RATE = 2.0
"""Training diverges from this learning rate on, because the steepest direction of the loss has curvature 1."""
GRAPHS = tuple(name for name in TOPOLOGIES if name != "custom")
"""Topologies that can be simulated: all but `custom`, which needs the names of real nodes."""

MAX_SIGMA = 3.0
"""Largest sigma of lognormal step times: beyond it, a few huge values dominate the mean."""

_NODE = re.compile(r"n?0*(\d{1,9})")


class SimulatedAlgorithm(enum.Enum):
    """Training algorithm of a simulation."""

    AD_PSGD = "ad-psgd"
    D_PSGD = "d-psgd"
    A_PSGD = "a-psgd"
    ALLREDUCE = "allreduce"

    @property
    def on_graph(self) -> bool:
        """Whether nodes exchange parameters only with their neighbors in the topology."""
        return self in (SimulatedAlgorithm.AD_PSGD, SimulatedAlgorithm.D_PSGD)


class NetworkName(enum.Enum):
    """Preset of latency and bandwidth, by the distance between the machines."""

    RACK = "rack"
    ZONE = "zone"
    REGION = "region"
    INTERNET = "internet"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputeConfig:
    """Step times of the nodes."""

    step_ms: Milliseconds = 100.0
    """Mean milliseconds per step: forward, backward and optimizer, without communication."""
    step_distribution: str = "constant"
    """How step times vary: `constant`, `lognormal:SIGMA`, or `trace:FILE`, which draws from measured seconds: a JSON
    list, or one number per line."""
    slow: tuple[str, ...] = ()
    """Slow nodes, as NODE=FACTOR: with `n3=10`, the steps of the fourth node take ten times as long."""

    def __post_init__(self) -> None:
        _above_zero("step_ms", self.step_ms)
        step_distribution(self.step_distribution)

    @property
    def distribution(self) -> StepDistribution:
        """`step_distribution`, parsed."""
        return step_distribution(self.step_distribution)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedLinks:
    """Links between the nodes, and what is sent over them."""

    network: NetworkName = NetworkName.ZONE
    """Latency and bandwidth of every link: `rack` 0.05 ms and 25 Gbit/s, `zone` 0.25 ms and 10 Gbit/s,
    `region` 1 ms and 5 Gbit/s, `internet` 40 ms and 100 Mbit/s."""
    latency_ms: Milliseconds | None = None
    """One-way latency in milliseconds, instead of that of `--network`."""
    bandwidth_mbps: Megabits | None = None
    """Bandwidth of each node in Mbit/s, the same up and down, instead of that of `--network`."""
    links: Path | None = None
    """JSON file with a matrix `latency_ms`, `bandwidth_mbps`, or both: one row per sending node, one column per
    receiving node; null: the value of `--network`."""
    slow_link: tuple[str, ...] = ()
    """Nodes with less bandwidth, as NODE=FACTOR: with `n3=10`, the fourth node has a tenth, up and down."""
    model_bytes: Bytes = 100_000_000
    """Size of the model in bytes, as fp32."""
    codec: CodecName = CodecName.FP32
    """Format in which parameters are sent: `fp32`, or `bf16` with half the bytes."""
    exchange_overhead_ms: Milliseconds = 0.0
    """Fixed milliseconds of each exchange, round, push and pull, or all-reduce, on top of the time on the links."""
    overlap: float = 0.5
    """Fraction of a step, at its end, during which an all-reduce can already run; 0: it starts after the step."""
    server_bytes_per_s: BytesPerSecond = 2 * 10**9
    """Bytes of gradients that a parameter server applies per second."""

    def __post_init__(self) -> None:
        if self.latency_ms is not None and self.latency_ms < 0:
            raise SettingError("latency_ms", self.latency_ms, "0 or more")
        if self.bandwidth_mbps is not None:
            _above_zero("bandwidth_mbps", self.bandwidth_mbps)
        if self.model_bytes < 0:
            raise SettingError("model_bytes", self.model_bytes, "0 or more")
        if self.exchange_overhead_ms < 0:
            raise SettingError("exchange_overhead_ms", self.exchange_overhead_ms, "0 or more")
        if not 0 <= self.overlap <= 1:
            raise SettingError("overlap", self.overlap, "a number from 0 to 1")
        _above_zero("server_bytes_per_s", self.server_bytes_per_s)

    @property
    def payload_bytes(self) -> int:
        """Bytes of the model as it is sent."""
        return self.model_bytes // 2 if self.codec is CodecName.BF16 else self.model_bytes

    @property
    def overhead_s(self) -> float:
        """`exchange_overhead_ms` in seconds."""
        return self.exchange_overhead_ms / 1e3


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectiveConfig:
    """The simulated loss: a quadratic with noisy gradients, 1 at the start and 0 at the optimum."""

    dimension: int = 64
    """Number of parameters of the simulated loss. Transfer times depend on `--model-bytes` instead."""
    condition: float = 10.0
    """Condition number of the simulated loss: steepest over flattest curvature; 1 or more."""
    noise: float = 0.5
    """Root mean square of the gradients' noise, relative to the gradient at the start."""
    skew: float = 0.0
    """How much the nodes' data differ: distance of each node's optimum from the common one, relative to the distance
    from the start; 0: same data."""
    learning_rate: float = 0.1
    """Learning rate of each node, below 2. With n nodes, a step of one moves the averaged model by 1/n of it."""
    scale_rate: bool = False
    """Multiply the learning rate by the number of nodes, so that a sample moves the averaged model equally far with any
    number of nodes."""
    target: float = 0.05
    """Target loss of the averaged model; the results say when it was reached."""
    stop_at_target: bool = False
    """End as soon as the target loss is reached, or after `--steps` at the latest."""

    def __post_init__(self) -> None:
        if not 1 <= self.dimension <= MAX_DIMENSION:
            raise SettingError("dimension", self.dimension, f"a number from 1 to {MAX_DIMENSION}")
        if self.condition < 1:
            raise SettingError("condition", self.condition, "1 or more")
        for name, value in (("noise", self.noise), ("skew", self.skew)):
            if value < 0:
                raise SettingError(name, value, "0 or more")
        if not 0 <= self.learning_rate < STABLE_LEARNING_RATE:
            raise SettingError("learning_rate", self.learning_rate, f"0 or more, below {STABLE_LEARNING_RATE:g}")
        _above_zero("target", self.target)


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureConfig:
    """Which nodes crash, and how soon the others notice."""

    crash: tuple[str, ...] = ()
    """Nodes that crash, as NODE@SECONDS: with `n3@20`, the fourth node crashes after 20 simulated seconds."""
    detection_s: Seconds = 5.0
    """Seconds until the other nodes notice a crash."""

    def __post_init__(self) -> None:
        if self.detection_s < 0:
            raise SettingError("detection_s", self.detection_s, "0 or more")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingScenario:
    """Settings of a simulated training."""

    nodes: int = 16
    """Number of nodes that train, 1 to 4096."""
    steps: int = 1000
    """Steps per node on average: training ends after `--nodes` times as many steps of all nodes together."""
    batch: int = 32
    """Batch size of one node: samples per step."""
    algorithm: SimulatedAlgorithm = SimulatedAlgorithm.AD_PSGD
    """Training algorithm: `ad-psgd`, `d-psgd`, `a-psgd` or `allreduce`."""
    topology: str = "complete"
    """Which nodes exchange parameters in ad-psgd and d-psgd: complete (all pairs), ring, exponential or hypercube."""
    exchanges_per_step: float = 1.0
    """Exchanges with a peer that an ad-psgd node starts per step, if the network keeps up; above 0, at most 16."""
    servers: int = 1
    """Number of parameter servers in a-psgd: the first nodes, which also train. Each holds a part of the parameters."""
    seed: int = 0
    """Random seed; the same one repeats a run."""
    compute: ComputeConfig = field(default_factory=ComputeConfig)
    network: SimulatedLinks = field(default_factory=SimulatedLinks)
    objective: ObjectiveConfig = field(default_factory=ObjectiveConfig)
    failure: FailureConfig = field(default_factory=FailureConfig)

    def __post_init__(self) -> None:
        if not 1 <= self.nodes <= MAX_NODES:
            raise SettingError("nodes", self.nodes, f"a number from 1 to {MAX_NODES}")
        most = MAX_STEPS_TOTAL // self.nodes
        if not 1 <= self.steps <= most:
            raise SettingError("steps", self.steps, f"a number from 1 to {most} for {self.nodes} nodes")
        if self.batch < 1:
            raise SettingError("batch", self.batch, "1 or more")
        if self.topology not in GRAPHS:
            raise SettingError("topology", self.topology, f"one of {', '.join(GRAPHS)}")
        if not 0 < self.exchanges_per_step <= 16:
            raise SettingError("exchanges_per_step", self.exchanges_per_step, "a number above 0, at most 16")
        most = min(self.nodes, self.objective.dimension)
        if not 1 <= self.servers <= most:
            raise SettingError("servers", self.servers, f"from 1 to {most}, the smaller of nodes and dimension")
        if self.seed < 0:
            raise SettingError("seed", self.seed, "0 or more")
        if self.learning_rate >= STABLE_LEARNING_RATE:
            limit = STABLE_LEARNING_RATE / self.nodes
            expected = f"below {limit:g}, because scale_rate multiplies it by the number of nodes"
            raise SettingError("learning_rate", self.objective.learning_rate, expected)
        _ = (self.slowdowns, self.link_slowdowns, self.crashes)  # each raises `SettingError` if it cannot be parsed

    @property
    def steps_total(self) -> int:
        """Steps of all nodes together after which training ends."""
        return self.nodes * self.steps

    @property
    def learning_rate(self) -> float:
        """Learning rate of each node, after `scale_rate`."""
        return self.objective.learning_rate * (self.nodes if self.objective.scale_rate else 1)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes, sorted."""
        width = len(str(self.nodes - 1))
        return tuple(f"n{index:0{width}d}" for index in range(self.nodes))

    @property
    def slowdowns(self) -> dict[int, float]:
        """Factor by which the steps of each slow node are longer, by node index."""
        return multiples("slow", self.compute.slow, self.nodes)

    @property
    def link_slowdowns(self) -> dict[int, float]:
        """Factor by which each slow link has less bandwidth, by node index."""
        return multiples("slow_link", self.network.slow_link, self.nodes)

    @property
    def crashes(self) -> dict[int, float]:
        """Simulated time of each crash in seconds, by node index."""
        return moments("crash", self.failure.crash, self.nodes)


def _above_zero(name: str, value: float) -> None:
    if not value > 0:
        raise SettingError(name, value, "a number above 0")


class Shape(enum.Enum):
    """Kind of distribution of step times."""

    CONSTANT = "constant"
    LOGNORMAL = "lognormal"
    TRACE = "trace"


@dataclass(frozen=True, slots=True)
class StepDistribution:
    """Distribution of step times, as the user specified it."""

    shape: Shape
    sigma: float = 0.0
    """Standard deviation of the logarithm of a lognormal time."""
    path: str = ""
    """File with measured step times."""


def step_distribution(text: str) -> StepDistribution:
    """Parse `constant`, `lognormal:SIGMA` or `trace:FILE`. Raises `SettingError`."""
    shape, _, argument = text.partition(":")
    if text == Shape.CONSTANT.value:
        return StepDistribution(Shape.CONSTANT)
    if shape == Shape.LOGNORMAL.value and 0 < (sigma := _number(argument)) <= MAX_SIGMA:
        return StepDistribution(Shape.LOGNORMAL, sigma=sigma)
    if shape == Shape.TRACE.value and argument:
        return StepDistribution(Shape.TRACE, path=argument)
    expected = f"constant, lognormal:SIGMA (above 0, at most {MAX_SIGMA:g}), or trace:FILE"
    raise SettingError("step_distribution", text, expected)


def multiples(name: str, texts: Iterable[str], nodes: int) -> dict[int, float]:
    """Parse entries `NODE=FACTOR`, each factor at least 1. Returns the factors by node index.

    Raises `SettingError` for the setting `name`.
    """
    return _by_node(name, texts, nodes, "=", 1.0, "NODE=FACTOR with a factor of 1 or more, such as n0=10")


def moments(name: str, texts: Iterable[str], nodes: int) -> dict[int, float]:
    """Parse entries `NODE@SECONDS`. Returns the seconds by node index. Raises `SettingError` for the setting `name`."""
    return _by_node(name, texts, nodes, "@", 0.0, "NODE@SECONDS, such as n0@20")


def _by_node(
    name: str, texts: Iterable[str], nodes: int, separator: str, least: float, expected: str
) -> dict[int, float]:
    """Parse entries of a node, a separator and a number of at least `least`. Returns the numbers by node index.

    Raises `SettingError` for the setting `name`, which says what was expected.
    """
    found: dict[int, float] = {}
    for text in texts:
        node, _, value = text.partition(separator)
        index, number = _NODE.fullmatch(node.strip()), _number(value)
        if index is None or not number >= least:
            raise SettingError(name, text, expected)
        if int(index[1]) >= nodes:
            raise SettingError(name, text, f"one of the nodes n0 to n{nodes - 1}")
        if int(index[1]) in found:
            raise SettingError(name, text, f"each node once, but n{int(index[1])} is given twice")
        found[int(index[1])] = number
    return found


def _number(text: str) -> float:
    """Parse a finite number; return NaN for anything else, so that every comparison with it is false."""
    try:
        number = float(text)
    except ValueError:
        return math.nan
    return number if math.isfinite(number) else math.nan
