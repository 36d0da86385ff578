"""Export the state of a node as metrics: its phase, whether it is ready, and its problems."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass

from prometheus_client import CollectorRegistry, Gauge

from adpsgd_node.core.membership.member import Phase


class Problem(enum.StrEnum):
    """What may keep a node from taking part fully, the most serious first; `daemon/status/problem.py` decides it."""

    ENDING = "ending"
    """The node cannot go on, and ends."""
    SEEDS = "seeds"
    """No seed has let the node into the run."""
    NOT_FINITE = "not_finite"
    """The parameters contain NaN or infinity, so exchanges have stopped."""
    STALLED = "stalled"
    """The script has made no step for unusually long."""
    UNREACHABLE = "unreachable"
    """Peers cannot connect to the node's advertised address."""
    REFUSED = "refused"
    """Peers refuse what the node sends."""
    LOSS = "loss"
    """The node's loss has jumped, or stays several times the others'."""
    TOPOLOGY = "topology"
    """Some members cannot reach each other, or cannot be paired as configured."""
    EXCHANGES = "exchanges"
    """The node trains, but exchanges with nobody although it should."""
    STORAGE = "storage"
    """A checkpoint or the run's model could not be written."""
    CREDENTIALS = "credentials"
    """The changed key or certificate files cannot be used, so the node keeps the earlier ones."""
    CERTIFICATE = "certificate"
    """The node's certificate has expired, or will soon."""
    SLOWED = "slowed"
    """Exchanges slow down steps at least about twice as much as `--max-slowdown` allows."""
    VALIDATES = "validates"
    """The script spends its time between steps, as with validations, and trains next to nothing of the run."""
    APART = "apart"
    """The nodes' models stay far apart although they are averaged."""
    DIFFERS = "differs"
    """Peers differ in code, optimizer settings or data size."""


class Disk(enum.Enum):
    """A folder that a node writes to; both may be on one disk."""

    OUTPUT = "output"
    CHECKPOINTS = "checkpoints"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """The state of a node at one moment. Points in time are in seconds since 1970; NaN if there is none."""

    phase: Phase
    ready: bool
    """Whether the node has joined and holds the run's model."""
    problems: frozenset[str]
    """Those that the node has: values of `Problem`."""
    loss_non_finite: bool
    """Whether the loss that the script logged last is NaN or infinite."""
    run_started: float
    run_remaining_s: float
    """Estimated time until the run's target; infinite when no node trains."""
    certificate_begins: float
    certificate_expires: float


class NodeStateGauges:
    """The gauges of one node."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._phase = Gauge("adpsgd_phase", "1 for this node's current phase.", ["phase"], registry=registry)
        self._ready = Gauge("adpsgd_ready", "1 while /readyz answers 200.", registry=registry)
        self._problem = Gauge("adpsgd_problem", "1 for each current problem.", ["kind"], registry=registry)
        self._loss = Gauge("adpsgd_loss_non_finite", "1 while the logged loss is NaN or infinite.", registry=registry)
        self._started = Gauge("adpsgd_run_started_timestamp_seconds", "When the run started.", registry=registry)
        self._remaining = Gauge(
            "adpsgd_run_remaining_seconds",
            "Estimated time until the target; infinite if no node trains.",
            registry=registry,
        )
        self._begins = Gauge(
            "adpsgd_certificate_begins_timestamp_seconds",
            "When this node's certificate becomes valid.",
            registry=registry,
        )
        self._expires = Gauge(
            "adpsgd_certificate_expires_timestamp_seconds",
            "When this node's certificate expires.",
            registry=registry,
        )
        self._free = Gauge("adpsgd_disk_free_bytes", "Free space on the folder's disk.", ["folder"], registry=registry)
        self._size = Gauge("adpsgd_disk_size_bytes", "Size of the folder's disk.", ["folder"], registry=registry)
        for gauge in (self._started, self._remaining, self._begins, self._expires):
            gauge.set(math.nan)
        for phase in Phase:
            self._phase.labels(phase.name.lower())
        for problem in Problem:
            self._problem.labels(problem.value)
        for disk in Disk:
            self.set_disk(disk, size_bytes=math.nan, free_bytes=math.nan)

    def set_state(self, state: NodeState) -> None:
        """Set all gauges except those of the disks."""
        for phase in Phase:
            self._phase.labels(phase.name.lower()).set(phase is state.phase)
        for problem in Problem:
            self._problem.labels(problem.value).set(problem in state.problems)
        self._ready.set(state.ready)
        self._loss.set(state.loss_non_finite)
        self._started.set(state.run_started)
        self._remaining.set(state.run_remaining_s)
        self._begins.set(state.certificate_begins)
        self._expires.set(state.certificate_expires)

    def set_disk(self, disk: Disk, *, size_bytes: float, free_bytes: float) -> None:
        """Set the size and the free space of a folder's disk; NaN if they cannot be read."""
        self._size.labels(disk.value).set(size_bytes)
        self._free.labels(disk.value).set(free_bytes)
