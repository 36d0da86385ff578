"""Describe what is measured: the size of the task, the scenarios, the systems and their settings."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

HOSTS = 4
OURS, DDP, DILOCO = "ours", "ddp", "diloco"
SYSTEMS = {OURS: "adpsgd-node", DDP: "DDP", DILOCO: "DiLoCo (torchft)"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """What all runs of a table have in common."""

    width: int = 160
    depth: int = 3
    batch_size: int = 2
    """Windows of 128 bytes in a step of one host."""
    steps: int = 300
    """Of DDP. Its loss after these is the one to reach."""
    step_s: float = 0.4
    """Time of the forward and backward pass on a host of speed 1."""
    first_kill_s: float = 30.0
    down_s: float = 10.0
    """Time after which a killed host starts its command again."""
    node_options: str = ""
    """Options of `adpsgd-node up`, for experiments."""


SMALL = Size(width=32, depth=2, steps=40, step_s=0.1, first_kill_s=2.0, down_s=0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    title: str
    speeds: tuple[float, ...] = (1.0,) * HOSTS
    slow_network: bool = False
    kills: bool = False


EQUAL, SLOW = "equal", "slow"
SCENARIOS = {
    EQUAL: Scenario(title="equal, fast network"),
    "unequal": Scenario(title="speeds 1, 1, 1/2 and 1/4", speeds=(1.0, 1.0, 0.5, 0.25)),
    SLOW: Scenario(title="20 Mbit/s, 80 ms, 0.1 % loss", slow_network=True),
    "killed": Scenario(title="one is killed every minute", kills=True),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The settings that are bracketed."""

    rate: float
    interval: int = 1
    """Steps between two outer steps of DiLoCo."""
    outer_rate: float = 1.0
    """Of DiLoCo's SGD with Nesterov momentum."""


def bracketed(system: str, scenario: str) -> Tuning:
    """Return the settings that `tune` has found for the default size."""
    if system == DILOCO:
        return Tuning(rate=1e-3, interval=50 if scenario == SLOW else 10, outer_rate=0.35)
    return Tuning(rate=2e-3)


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One run."""

    system: str
    scenario: str
    seed: int
    steps: int
    """Length of the schedule, in batches of all hosts together divided by `HOSTS`."""
    size: Size
    tuning: Tuning

    def write(self, folder: Path) -> None:
        """Store the job for the scripts of its hosts."""
        (folder / "job.json").write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls, folder: Path) -> Job:
        fields = json.loads((folder / "job.json").read_text())
        return cls(**fields | {"size": Size(**fields["size"]), "tuning": Tuning(**fields["tuning"])})
