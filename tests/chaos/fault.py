"""Draw a schedule of faults from a seed: what happens to which nodes, when, and for how long.

The whole schedule is drawn before the first fault. It depends only on the seed, the number of nodes, the time, the
number of faults, if one is given, and the abilities of the hosts, not on the course of the run.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

__all__ = [
    "CUTTING",
    "DOWN",
    "LEAST_ROLLING_S",
    "LEAST_UP",
    "OF_RANKS",
    "RECOVERY_S",
    "Fault",
    "FaultKind",
    "Schedule",
    "TooManyFaultsError",
    "draw_exactly",
    "draw_schedule",
    "final_reset",
    "possible_kinds",
    "usual_s",
]


class FaultKind(enum.Enum):
    KILL_DAEMON = "kill_daemon"
    """SIGKILL; the node restarts when the fault ends. Its trainer must end by itself."""
    KILL_NODE = "kill_node"
    """SIGKILL of daemon and trainer at once, as at a power failure."""
    KILL_TRAINER = "kill_trainer"
    STOP_DAEMON = "stop_daemon"
    """SIGSTOP, and SIGCONT when the fault ends."""
    STOP_TRAINER = "stop_trainer"
    TERMINATE = "terminate"
    """SIGTERM: the node ends in good order, with the exit code of an unfinished run, and restarts."""
    RESET_STREAMS = "reset_streams"
    """All running exchanges are broken, repeatedly while the fault lasts."""
    MOVE = "move"
    """SIGKILL, and a restart under the same name at another address."""
    CLOCK_STEP = "clock_step"
    """The wall clock of the running process jumps an hour forward or back, and stays wrong after restarts."""
    FULL_DISK = "full_disk"
    """The disk to which the node writes is full."""
    LOSS = "loss"
    """Some packets are lost, in one direction between two nodes."""
    ONE_WAY_CUT = "one_way_cut"
    """No packets pass from one node to another; the other direction works."""
    ASYMMETRIC_PARTITION = "asymmetric_partition"
    """No packets pass from some nodes to the rest; the other direction works."""
    PARTITION = "partition"
    """No packets pass between two groups of nodes."""
    ROLLING_RESTART = "rolling_restart"
    """SIGTERM and a restart of every node, one after the other, each when the previous one trains again."""
    KILL_RANK = "kill_rank"
    """SIGKILL of one of a script's ranks: the others must end, and the node starts all again."""
    STOP_RANK = "stop_rank"
    """SIGSTOP of one of a script's ranks, and SIGCONT when the fault ends: no other node may wait for it."""


DOWN = frozenset(
    {
        FaultKind.KILL_DAEMON,
        FaultKind.KILL_NODE,
        FaultKind.STOP_DAEMON,
        FaultKind.TERMINATE,
        FaultKind.MOVE,
    }
)
"""Faults during which the node is not up."""

OF_RANKS = frozenset({FaultKind.KILL_RANK, FaultKind.STOP_RANK})
"""Faults that only nodes with several ranks can have; `rank_fault` draws them."""

CUTTING = frozenset({FaultKind.ONE_WAY_CUT, FaultKind.ASYMMETRIC_PARTITION, FaultKind.PARTITION})

SECONDS: dict[FaultKind, tuple[float, float]] = {
    FaultKind.KILL_DAEMON: (0.5, 8.0),
    FaultKind.KILL_NODE: (0.5, 8.0),
    FaultKind.KILL_TRAINER: (0.0, 0.0),
    FaultKind.STOP_DAEMON: (1.0, 15.0),  # some shorter and some longer than a suspicion
    FaultKind.STOP_TRAINER: (2.0, 12.0),
    FaultKind.TERMINATE: (0.0, 3.0),
    FaultKind.RESET_STREAMS: (1.0, 5.0),
    FaultKind.MOVE: (0.5, 4.0),
    FaultKind.CLOCK_STEP: (0.5, 4.0),  # time to check that the node trains on; the clock stays wrong
    FaultKind.FULL_DISK: (5.0, 20.0),
    FaultKind.LOSS: (5.0, 15.0),
    FaultKind.ONE_WAY_CUT: (3.0, 15.0),
    FaultKind.ASYMMETRIC_PARTITION: (3.0, 15.0),
    FaultKind.PARTITION: (3.0, 20.0),
}
"""Shortest and longest duration of each fault."""
LONGEST_S = max(longest for _, longest in SECONDS.values())

WEIGHTS: dict[FaultKind, float] = {
    FaultKind.KILL_TRAINER: 0.5,  # after several in a row, the node waits longer before it restarts its script
    FaultKind.PARTITION: 1.5,
}
"""Relative frequency of a fault; 1 for all others."""

CLOCK_STEP_S = 3600.0
MAX_ACTIVE = 3
LEAST_UP = 3
"""Nodes that are not down by a fault at any moment."""
FIRST_AFTER_S = 2.0
PAUSE_S = (1.0, 6.0)
"""Shortest and longest time between the starts of two faults."""
RECOVERY_S = 8.0
"""Seconds without another fault of its own that a node gets after one: a restarted node must have time to train."""
LEAST_ROLLING_S = 150.0
"""Only runs of at least this length have a rolling restart, in the middle: with many nodes it takes minutes."""
ROLLING_S_PER_NODE = 8.0
FINAL_RESET_S = 5.0
MAX_DRAWS = 50

# Schedules with a given number of faults:

MAX_ACTIVE_EXACT = 4
MOST_PER_MINUTE, MOST_PER_NODE_MINUTE = 27.0, 3.4
"""Faults per minute, in all and for each node, if the time follows from their number. Two cores are enough: about ten
of 27 are restarts, and one takes 2 to 3 s of processor time."""
MAX_CLOCK_ERROR_S = 3 * CLOCK_STEP_S
"""Without a limit, many random steps would at last make the clocks of two nodes differ by more than a node allows."""
LEAST_PAUSE_S = 0.25
END_S = 10.0
"""Seconds at the end that are left free for faults that do not fit earlier."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault. `nodes`: the affected nodes; for a partition or a cut, the first side, and `others` the second."""

    kind: FaultKind
    at_s: float
    seconds: float
    nodes: tuple[int, ...]
    others: tuple[int, ...] = ()
    part: float = 0.0
    """Fraction of the packets that is lost."""
    clock_s: float = 0.0
    """Seconds by which the wall clock is set forward; negative: back."""
    rank: int = 0
    """The affected rank, for a fault of `OF_RANKS`."""

    @property
    def end_s(self) -> float:
        return self.at_s + self.seconds

    def __str__(self) -> str:
        where = ",".join(map(str, self.nodes))
        towards = f" to {','.join(map(str, self.others))}" if self.others else ""
        if self.kind is FaultKind.PARTITION:
            towards = towards.replace("to", "from")
        part = f" {self.part:.0%}" if self.part else ""
        clock = f" by {self.clock_s:+.0f} s" if self.clock_s else ""
        rank = f" rank {self.rank}" if self.kind in OF_RANKS else ""
        return f"{self.kind.value} {where}{rank}{towards}{part}{clock} for {self.seconds:.1f} s"


Schedule = tuple[Fault, ...]


@dataclass(slots=True)
class _Drawing:
    """The faults drawn so far, and what they still allow."""

    rng: random.Random
    count: int
    max_active: int = MAX_ACTIVE
    drawn: list[Fault] = field(default_factory=list)

    def active(self, at_s: float) -> list[Fault]:
        return [fault for fault in self.drawn if fault.end_s > at_s]

    def busy(self, at_s: float) -> set[int]:
        """Return the nodes that have a fault of their own, or had one less than `RECOVERY_S` ago."""
        return {
            node
            for fault in self.drawn
            if fault.kind not in CUTTING and fault.end_s + RECOVERY_S > at_s
            for node in fault.nodes
        }

    def down(self, at_s: float) -> set[int]:
        return {node for fault in self.active(at_s) if fault.kind in DOWN for node in fault.nodes}

    def fits(self, fault: Fault) -> bool:
        active = self.active(fault.at_s)
        if len(active) >= self.max_active:
            return False
        if fault.kind in CUTTING:
            return not any(other.kind in CUTTING or other.kind is FaultKind.LOSS for other in active)
        if self.busy(fault.at_s) & set(fault.nodes):
            return False
        if fault.kind is FaultKind.LOSS:
            return not any(other.kind in CUTTING for other in active)
        return fault.kind not in DOWN or self.count - len(self.down(fault.at_s) | set(fault.nodes)) >= LEAST_UP


def possible_kinds(*, can_cut: bool, can_lose: bool) -> tuple[FaultKind, ...]:
    """List the faults that are possible for any node on hosts with these abilities."""
    left_out = {*OF_RANKS, *(() if can_cut else CUTTING), *(() if can_lose else (FaultKind.LOSS,))}
    return tuple(kind for kind in FaultKind if kind not in left_out)


def draw_schedule(seed: int, count: int, seconds: float, kinds: Sequence[FaultKind]) -> Schedule:
    """Draw the faults of a run of `count` nodes; the last one ends within `seconds`."""
    drawing = _Drawing(random.Random(f"{seed}/{count}/{seconds:g}"), count)
    rolling = _rolling(count, seconds, kinds)
    at_s = FIRST_AFTER_S
    once = [kind for kind in kinds if kind is not FaultKind.ROLLING_RESTART]
    drawing.rng.shuffle(once)  # each kind once before any is repeated, if there is enough time
    while at_s < seconds:
        if rolling is not None and rolling not in drawing.drawn and at_s + LONGEST_S > rolling.at_s:
            at_s = rolling.end_s + drawing.rng.uniform(*PAUSE_S)
            drawing.drawn.append(rolling)
            continue
        fault = _draw_fitting(drawing, at_s, seconds, kinds, once)
        if fault is not None:
            drawing.drawn.append(fault)
        at_s += drawing.rng.uniform(*PAUSE_S)
    return tuple(sorted(drawing.drawn, key=lambda fault: fault.at_s))


class TooManyFaultsError(ValueError):
    """So many faults do not fit into the time."""


def draw_exactly(faults: int, seed: int, count: int, seconds: float, kinds: Sequence[FaultKind]) -> Schedule:
    """Draw so many faults, spread over the time; the last one ends within `seconds`.

    Raises `TooManyFaultsError` if they do not fit.
    """
    drawing = _Drawing(random.Random(f"{faults} faults/{seed}/{count}/{seconds:g}"), count, MAX_ACTIVE_EXACT)
    rolling = _rolling(count, seconds, kinds)
    once = [kind for kind in kinds if kind is not FaultKind.ROLLING_RESTART]
    drawing.rng.shuffle(once)
    free_s = seconds - FIRST_AFTER_S - END_S - (0.0 if rolling is None else _without_others_s(count))
    # Each fault has an equal part of the time, and begins at random within it, or as soon as the others allow.
    due_s = [FIRST_AFTER_S + free_s * (index + drawing.rng.random()) / faults for index in range(faults)]
    schedule: list[Fault] = []
    clocks_s = [0.0] * count
    at_s = shift_s = 0.0
    while len(schedule) < faults:
        at_s = max(at_s, due_s[len(schedule)] + shift_s)
        if rolling is not None and at_s + LONGEST_S > rolling.at_s:
            schedule.append(rolling)
            at_s, shift_s, rolling = rolling.end_s + RECOVERY_S, _without_others_s(count), None
            continue
        drawing.drawn = [fault for fault in drawing.drawn if fault.end_s + RECOVERY_S > at_s]  # no other matters
        fault = _draw_fitting(drawing, at_s, seconds, kinds, once)
        if fault is not None:
            if abs(clocks_s[fault.nodes[0]] + fault.clock_s) > MAX_CLOCK_ERROR_S:
                fault = replace(fault, clock_s=-fault.clock_s)
            clocks_s[fault.nodes[0]] += fault.clock_s
            drawing.drawn.append(fault)
            schedule.append(fault)
        elif at_s < seconds:
            at_s += LEAST_PAUSE_S
        else:
            raise TooManyFaultsError(f"{faults} faults of {count} nodes do not fit into {seconds / 60:g} minutes")
    return tuple(schedule)


def usual_s(faults: int, count: int) -> float:
    """Return the seconds that so many faults of `count` nodes take if nothing else is wanted."""
    seconds = FIRST_AFTER_S + END_S + 60.0 * faults / min(MOST_PER_MINUTE, MOST_PER_NODE_MINUTE * count)
    return seconds if seconds < LEAST_ROLLING_S else seconds + _without_others_s(count)


def _without_others_s(count: int) -> float:
    """Return the seconds in which no fault begins because of a rolling restart."""
    return LONGEST_S + ROLLING_S_PER_NODE * count + RECOVERY_S


def final_reset(count: int) -> Fault:
    """Return the fault after every schedule: it breaks exchanges of all nodes, so that each has some to settle."""
    return Fault(kind=FaultKind.RESET_STREAMS, at_s=0.0, seconds=FINAL_RESET_S, nodes=tuple(range(count)))


def _rolling(count: int, seconds: float, kinds: Sequence[FaultKind]) -> Fault | None:
    if seconds < LEAST_ROLLING_S or FaultKind.ROLLING_RESTART not in kinds:
        return None
    took = ROLLING_S_PER_NODE * count
    kind = FaultKind.ROLLING_RESTART
    return Fault(kind=kind, at_s=(seconds - took) / 2, seconds=took, nodes=tuple(range(count)))


def _draw_fitting(
    drawing: _Drawing, at_s: float, seconds: float, kinds: Sequence[FaultKind], once: list[FaultKind]
) -> Fault | None:
    for kind in list(once):
        fault = _draw(drawing, kind, at_s)
        if fault.end_s <= seconds and drawing.fits(fault):
            once.remove(kind)
            return fault
    usual = [kind for kind in kinds if kind is not FaultKind.ROLLING_RESTART]
    for _ in range(MAX_DRAWS):
        kind = drawing.rng.choices(usual, [WEIGHTS.get(kind, 1.0) for kind in usual])[0]
        fault = _draw(drawing, kind, at_s)
        if fault.end_s <= seconds and drawing.fits(fault):
            return fault
    return None


def _draw(drawing: _Drawing, kind: FaultKind, at_s: float) -> Fault:
    rng, names = drawing.rng, list(range(drawing.count))
    lasting = rng.uniform(*SECONDS[kind])
    rng.shuffle(names)
    match kind:
        case FaultKind.PARTITION | FaultKind.ASYMMETRIC_PARTITION:
            size = rng.randint(1, drawing.count // 2)
            one, other = tuple(sorted(names[:size])), tuple(sorted(names[size:]))
            if kind is FaultKind.ASYMMETRIC_PARTITION and rng.random() < 0.5:
                one, other = other, one
            return Fault(kind=kind, at_s=at_s, seconds=lasting, nodes=one, others=other)
        case FaultKind.ONE_WAY_CUT:
            return Fault(kind=kind, at_s=at_s, seconds=lasting, nodes=(names[0],), others=(names[1],))
        case FaultKind.LOSS:
            part = rng.uniform(0.1, 0.6)
            return Fault(kind=kind, at_s=at_s, seconds=lasting, nodes=(names[0],), others=(names[1],), part=part)
        case FaultKind.CLOCK_STEP:
            clock_s = rng.choice((-CLOCK_STEP_S, CLOCK_STEP_S))
            return Fault(kind=kind, at_s=at_s, seconds=lasting, nodes=(names[0],), clock_s=clock_s)
        case _:
            return Fault(kind=kind, at_s=at_s, seconds=lasting, nodes=(names[0],))
