"""Define the options of one run of the suite."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from pathlib import Path

from chaos.census import OLD_S, QUIET_S
from chaos.fault import usual_s

__all__ = ["DIGITS", "HELD_OUT_FILE", "ROWS_FILE", "ChaosPlan", "TaskName", "usual_minutes"]


class TaskName(enum.Enum):
    """What the nodes train."""

    DIGITS = "digits"
    CHAR_LM = "char_lm"


BATCH = {TaskName.DIGITS: 32, TaskName.CHAR_LM: 4}
"""Samples in one step of one node."""
TARGET_ACCURACY = {TaskName.DIGITS: 0.97, TaskName.CHAR_LM: 0.35}
"""Test accuracy that the averaged model must reach, 0 to 1."""
TEXT_SAMPLES = 60_000
"""Windows of text on which all nodes together train. Two cores need 3 to 4 minutes if nothing disturbs them."""
FULL_MINUTES = 10.0
"""A shorter run trains on fewer of them, in proportion."""
USUAL_MINUTES = 10.0

DIGITS = 1437
"""Images in an epoch."""
EPOCHS_PER_NODE = 10
"""Of a run with set-backs: more than a node trains while these last."""
ROWS_FILE, HELD_OUT_FILE = "rows.txt", "held-out.txt"
"""What a life of such a run writes: the indices of each step, and its held-out loss while it learns nothing."""

LONG_MINUTES = 3.0
"""Only a run of at least this length waits for exchanges whose time limit has doubled after a timeout."""
MAX_NODES = 32
MAX_RANKS = 8
LEAST_MINUTES, MAX_MINUTES = 0.25, 24 * 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosPlan:
    """The options of one run."""

    nodes: int = 8
    """Number of nodes, 4 to 32."""
    minutes: float = 10.0
    """Minutes with random faults; starting, settling and finishing take additional time."""
    seed: int = 0
    """Random seed of the faults."""
    output: Path = Path("runs/chaos")
    """Folder for the nodes' logs and models; it is emptied first."""
    faults: int | None = None
    """Number of random faults; 0: the nodes train undisturbed, as fast as they can; None: it follows from the time."""
    task: TaskName = TaskName.DIGITS
    authority: bool = False
    """Authenticate nodes by certificates of an authority instead of the run's key."""
    ranks: int = 1
    """Ranks of every second node, which train in step; 1: all nodes have one process."""
    set_backs: bool = False
    """In place of random faults: long sleep, a stop of all nodes and a bad rate, while samples are assigned."""
    slow_links: bool = False
    """Rare exchanges in int4 over emulated slow links, with `--adascale`, so that the nodes make outer steps."""
    agreements: bool = False
    """Train in passes over a loader, and validate the model on which the nodes agree after each."""
    steady: bool = False
    """Keep the learning rate constant and the images noisy, so that the distance between nodes stays the same."""
    steps_per_s: float = 4.0
    """Average steps per second of each node; sets the number of digits of the run."""
    tail_s: float = 20.0
    """Seconds of training planned after the last fault."""

    def __post_init__(self) -> None:
        if not 4 <= self.nodes <= MAX_NODES:
            raise ValueError(f"NODES={self.nodes}: give 4 to {MAX_NODES}, of which 3 are always up")
        if not LEAST_MINUTES <= self.minutes <= MAX_MINUTES:
            raise ValueError(f"MINUTES={self.minutes}: give {LEAST_MINUTES} to {MAX_MINUTES:g}")
        if not 1 <= self.ranks <= MAX_RANKS:
            raise ValueError(f"RANKS={self.ranks}: give 1 to {MAX_RANKS}")
        if self.faults is not None and self.faults < 0:
            raise ValueError(f"FAULTS={self.faults}: give 0 or more")
        if self.ranks > 1 and (self.faults is not None or self.task is not TaskName.DIGITS):
            raise ValueError(f"RANKS={self.ranks}: leave out FAULTS and TASK, which are for nodes with one process")
        if self.agreements and (self.set_backs or self.task is not TaskName.DIGITS):
            raise ValueError("AGREEMENTS=1: leave out SET_BACKS and TASK")
        if self.slow_links and self.set_backs:
            raise ValueError("SLOW_LINKS=1: leave out SET_BACKS")
        if self.set_backs and (self.faults is not None or self.ranks > 1 or self.task is not TaskName.DIGITS):
            raise ValueError("SET_BACKS=1: leave out FAULTS, RANKS and TASK")

    @property
    def ranked(self) -> range:
        """Return the nodes that have several ranks; those of the first shard the model among them."""
        return range(1, self.nodes, 2) if self.ranks > 1 else range(0)

    @property
    def batch_size(self) -> int:
        return BATCH[self.task]

    @property
    def target_accuracy(self) -> float:
        return TARGET_ACCURACY[self.task]

    @property
    def samples(self) -> int:
        """Return the number of samples on which all nodes together train."""
        if self.set_backs:
            return DIGITS * EPOCHS_PER_NODE * self.nodes
        if self.task is TaskName.CHAR_LM:
            return int(TEXT_SAMPLES * min(1.0, self.minutes / FULL_MINUTES))
        return int(self.nodes * self.steps_per_s * self.batch_size * self.train_s)

    @property
    def fault_s(self) -> float:
        return 60.0 * self.minutes

    @property
    def quiet_s(self) -> float:
        """Return the seconds of training after the last fault, after which tasks from before count as hung."""
        return OLD_S if self.minutes >= LONG_MINUTES else QUIET_S

    @property
    def train_s(self) -> float:
        return self.fault_s + self.tail_s


def usual_minutes(faults: int | None, nodes: int) -> float:
    """Return the minutes of a run for which only the number of faults is given, or nothing."""
    return max(LEAST_MINUTES, usual_s(faults, nodes) / 60) if faults else USUAL_MINUTES
