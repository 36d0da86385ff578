"""Describe what is measured: the size of the task, the scenarios, the systems and their settings."""

from __future__ import annotations

import json
import math
import random
from dataclasses import asdict, dataclass, replace
from pathlib import Path

HOSTS = 4
OURS, ONE, DDP, DILOCO = "ours", "one", "ddp", "diloco"
SYSTEMS = {OURS: "adpsgd-node", ONE: "one machine", DDP: "DDP", DILOCO: "DiLoCo (torchft)"}
PATIENCE = 2
"""A run is stopped once it has taken this many times as long as one machine."""
CHANGE_S = 3.0
"""The speed of a shared machine changes after this time."""
LOWEST_SPEED = 0.25
"""A shared machine's speed is drawn evenly between this and 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """What all runs of a table have in common."""

    width: int = 104
    """Width of the transformer. The default is the smallest at which adpsgd-node sends the model in int4."""
    batch_size: int = 4
    """Windows of 32 bytes in one step of a host of speed 1."""
    steps: int = 4096
    """Steps of one machine. Its loss after these steps is the one to reach."""
    step_s: float = 0.2
    """Time of the forward and backward pass on a host of speed 1; 0 in a run that is not timed."""
    first_kill_s: float = 30.0
    down_s: float = 10.0
    """Time after which a killed host starts its command again."""
    node_options: str = ""
    """Options of `adpsgd-node up`, for experiments."""


SMALL = Size(width=16, steps=160, step_s=0.2, first_kill_s=2.0, down_s=0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The machines and links of one setting."""

    title: str
    speeds: tuple[float, ...] = (1.0,) * HOSTS
    shared: bool = False
    """Whether the speed of each host changes at random."""
    mbps: float = 0.0
    """Rate of each host's link; 0: a fast network, unless `exchange_steps` is given."""
    exchange_steps: int = 0
    """Steps in which a link carries two models in int4, as a node starts one exchange and answers one."""
    kills: bool = False

    @property
    def slow_network(self) -> bool:
        return bool(self.mbps or self.exchange_steps)


EQUAL, UNEQUAL, SHARED, SLOW, SLOWEST, KILLED = "equal", "unequal", "shared", "slow", "slowest", "killed"
ACCUMULATED = "accumulated"
MICRO_BATCHES = HOSTS
"""In one machine's step of that scenario. DDP and DiLoCo divide the step, so each of their hosts computes one."""
SCENARIOS = {
    EQUAL: Scenario(title="equal, fast network"),
    UNEQUAL: Scenario(title="speeds 1, 1, 1/2 and 1/4", speeds=(1.0, 1.0, 0.5, 0.25)),
    SHARED: Scenario(title="speeds change between 1 and 1/4", shared=True),
    SLOW: Scenario(title="20 Mbit/s, 80 ms, 0.1 % loss", mbps=20.0),
    SLOWEST: Scenario(title="an exchange takes 50 steps", exchange_steps=50),
    KILLED: Scenario(title="one is killed every minute", kills=True),
    ACCUMULATED: Scenario(title="equal, fast network, steps of 4 micro-batches"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The settings of one system that `tune` varies."""

    rate: float
    length: float = 1.0
    """Steps that the system needs, relative to one machine's. The search for the exact number begins here."""
    rank: float = 0
    """DDP's communication hook: 0 for none, the rank of PowerSGD, or infinite for fp16."""
    first_compressed: int = 2
    """The first step in which PowerSGD compresses. Earlier steps send fp32."""
    interval: int = 0
    """Steps between two outer steps for the same fragment of the model, in DiLoCo."""
    overlap: float = 0.0
    """Part of the steps between two fragments that DiLoCo makes while its all-reduce is under way."""
    outer_rate: float = 0.0
    """Learning rate of DiLoCo's outer SGD with Nesterov momentum."""

    def __str__(self) -> str:
        words = f"rate {self.rate:g}"
        if self.interval:
            words += f"; outer rate {self.outer_rate:g} every {self.interval} steps, overlap {self.overlap:g}"
        if math.isinf(self.rank):
            words += "; fp16"
        elif self.rank:
            words += f"; PowerSGD of rank {self.rank:g} from step {self.first_compressed}"
        return words


def reference_of(scenario: str) -> str:
    """Return the scenario in which one machine gives the loss to reach."""
    return ACCUMULATED if scenario == ACCUMULATED else EQUAL


def tuning_of(system: str, scenario: str) -> Tuning:
    """Return the settings for the default size. adpsgd-node gets those of one machine.

    They are the best that were tried. benchmarks/README.md says which of them are bracketed; `tune` brackets all.
    """
    if scenario == ACCUMULATED and system != DILOCO:  # DDP's rate in the other scenarios is tuned for this batch
        return Tuning(rate=2e-3, length=1 / MICRO_BATCHES if system == DDP else 1.0)
    if system == DDP:
        if scenario == UNEQUAL:
            return Tuning(rate=1.4e-3, length=0.38)
        return Tuning(rate=2e-3, length=0.3, rank={SLOW: math.inf, SLOWEST: 1}.get(scenario, 0))
    if system == DILOCO:
        tuning = Tuning(rate=1e-3, length=0.6 if scenario == UNEQUAL else 0.42, interval=10, outer_rate=0.5)
        if scenario == SLOWEST:
            return replace(tuning, length=0.93, interval=400, overlap=0.75, outer_rate=0.7)
        return replace(tuning, length=0.63, interval=50, overlap=0.5) if scenario == SLOW else tuning
    return Tuning(rate=1e-3)


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One run."""

    system: str
    scenario: str
    seed: int
    steps: int
    """Length of the script's schedule. Each host of DDP and DiLoCo makes so many steps; adpsgd-node shares them."""
    size: Size
    tuning: Tuning

    @property
    def hosts(self) -> int:
        return 1 if self.system == ONE else HOSTS

    @property
    def batch_sizes(self) -> list[int]:
        """The windows in a step of each host. Hosts that wait for each other get batches in proportion to speed."""
        speeds = SCENARIOS[self.scenario].speeds if self.system in {DDP, DILOCO} else (1.0,) * self.hosts
        return [max(1, round(self.size.batch_size * speed)) for speed in speeds]

    @property
    def limit_s(self) -> float:
        """The time after which the run is stopped. One machine's time is taken as the sum of its sleeps."""
        return PATIENCE * self.done_at(0, 0.0, self.size.steps * self.size.step_s) or math.inf

    def untimed(self) -> Job:
        """Return a job that computes the same as fast as it can: without sleeps, slow links or kills.

        The loss of hosts that wait for each other does not depend on time. That of adpsgd-node does.
        """
        scenario = UNEQUAL if len(set(self.batch_sizes)) > 1 else reference_of(self.scenario)
        return replace(
            self, scenario=scenario, size=replace(self.size, step_s=0.0), tuning=replace(self.tuning, length=1)
        )

    def done_at(self, host: int, began_s: float, work_s: float) -> float:
        """Return when a host ends work that would take `work_s` at speed 1. Times count from the start of the run.

        The speed of a shared host depends only on the seed, the host and the time, so it is the same for all systems.
        """
        scenario = SCENARIOS[self.scenario]
        if not scenario.shared:
            return began_s + work_s / scenario.speeds[host]
        period = math.floor(began_s / CHANGE_S)
        while True:
            speed = random.Random(f"{self.seed} {host} {period}").uniform(LOWEST_SPEED, 1.0)
            period += 1
            possible_s = speed * (period * CHANGE_S - began_s)
            if work_s <= possible_s:
                return began_s + work_s / speed
            began_s, work_s = period * CHANGE_S, work_s - possible_s

    def write(self, folder: Path) -> None:
        """Store the job for the scripts of its hosts."""
        (folder / "job.json").write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls, folder: Path) -> Job:
        fields = json.loads((folder / "job.json").read_text())
        return cls(**fields | {"size": Size(**fields["size"]), "tuning": Tuning(**fields["tuning"])})
