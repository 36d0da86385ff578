"""Draw from a seed what happens to the machines of a run, and how its script keeps the best model."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Literal

from preemption.script import SAVES, STEPS_PER_EPOCH

MAX_MACHINES = 3

Kind = Literal["restart", "rename", "remove", "add"]
KINDS: tuple[Kind, ...] = ("restart", "rename", "rename", "remove", "add")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    kind: Kind
    """With "restart", a machine returns with its host name, and with "rename" with a new one."""
    machine: int
    """The place among the present machines of the one whose script sets the event off, and which the event hits."""
    after: int
    """That script's steps and saves since the previous event. Those of a replay count, too."""
    kills: bool
    """Whether machines vanish without a warning; otherwise they get SIGTERM."""
    hits_all: bool
    missed_steps: int
    """The steps that the other machines train before a machine returns."""

    def __str__(self) -> str:
        moment = f"at note {self.after} of machine {self.machine}"
        if self.kind == "add":
            return f"{moment}: add a machine"
        action = f"{'kill' if self.kills else 'stop'} and {self.kind} {'all' if self.hits_all else 'that one'}"
        return f"{moment}: {action}" + f" {self.missed_steps} steps later" * bool(self.missed_steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    seed: int
    shares_volume: bool
    machines: int
    """The machines with which the run begins."""
    save: str
    """A key of `SAVES`."""
    resumes: bool
    """Whether the script also writes a checkpoint of its own, and resumes from it."""
    replays: bool
    """Whether a restarted script replays even the epochs that it could skip."""
    checkpoint_interval_s: float
    events: tuple[Event, ...]

    def __str__(self) -> str:
        volumes = "one volume" if self.shares_volume else "separate volumes"
        script = f"saves {self.save}" + ", and resumes by itself" * self.resumes
        head = f"seed {self.seed}: {self.machines} at first on {volumes}; the script {script}"
        return "\n  ".join([f"{head}; {' '.join(self.options)}", *map(str, self.events)])

    @property
    def options(self) -> list[str]:
        return [f"--checkpoint-interval={self.checkpoint_interval_s:g}", *["--replay-epochs"] * self.replays]


def draw_plan(seed: int) -> Plan:
    rng = random.Random(seed)
    first_machines = machines = rng.choice((1, 2, 2))
    events: list[Event] = []
    for _ in range(rng.randint(2, 4)):
        excluded = {1: "remove", MAX_MACHINES: "add"}.get(machines)
        kind = rng.choice([kind for kind in KINDS if kind != excluded])
        returns = kind in ("restart", "rename")
        hits_all = returns and (machines == 1 or rng.random() < 0.4)
        events.append(
            Event(
                kind=kind,
                # A machine that has just come is the last one, and may still be catching up.
                machine=rng.choice([*range(machines), machines - 1]),
                # The first event comes before or after the best epoch.
                after=rng.randint(1, STEPS_PER_EPOCH if events else 6 * STEPS_PER_EPOCH // machines),
                kills=rng.random() < 0.5,
                hits_all=hits_all,
                missed_steps=rng.choice((0, 4, 2 * STEPS_PER_EPOCH)) if returns and not hits_all else 0,
            )
        )
        machines += {"add": 1, "remove": -1}.get(kind, 0)
    return Plan(
        seed=seed,
        shares_volume=seed % 2 == 0,
        machines=first_machines,
        save=rng.choice(list(SAVES)),
        resumes=rng.random() < 0.25,
        checkpoint_interval_s=rng.choice((1.0, 300.0)),
        replays=rng.random() < 0.4,
        events=tuple(events),
    )
