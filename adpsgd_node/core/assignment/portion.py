"""Compute how much of its samples a node gives to another, so that all finish together.

A `Reservation` is what one node says about itself: its speed, and how many samples it has yet to train.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import Ranges

MIN_SPEED, MAX_SPEED = 1e-6, 1e9
"""Samples per second that are believed of a node."""


def speed_of(reservation: Reservation, usual: float) -> float:
    """Return the speed of a node; `usual` if it is not known, or not to be believed."""
    return reservation.speed if MIN_SPEED <= reservation.speed <= MAX_SPEED else usual


def mean_speed(reservations: Iterable[Reservation]) -> float:
    """Return the mean speed of the nodes whose speed is known; 1 if there are none. It stands for unknown speeds."""
    speeds = [speed for reservation in reservations if (speed := speed_of(reservation, 0.0))]
    return sum(speeds) / len(speeds) if speeds else 1.0


def finish_s(reservation: Reservation, usual: float) -> float:
    """Return how long the node takes for what it has yet to train. usual: see `mean_speed`."""
    return reservation.load / speed_of(reservation, usual)


def pass_ends(held: Ranges, size: int, count: int) -> list[int]:
    """Return where the first `count` passes end that have positions in `held`, without the last pass that has some."""
    ends: list[int] = []
    for start, stop in held.spans:
        first = max(start // size + 1, ends[-1] // size + 1 if ends else 0)
        ends += range(first * size, stop + size, size)[: count - len(ends)]
    return [end for end in ends if end < held.spans[-1][1]]


def up_to(reservation: Reservation, end: int | None) -> Reservation:
    """Return a reservation without the positions that it holds from `end` on; None: with all."""
    if end is None or not reservation.held or reservation.held.spans[-1][1] <= end:
        return reservation
    held = reservation.held & Ranges(((0, end),))
    return replace(reservation, held=held, load=max(0, reservation.load - reservation.held.total + held.total))


def would_finish_first(asker: Reservation, owner: Reservation, usual: float) -> bool:
    """Return whether the asker would train one batch more before the owner is through with all that it has."""
    batch = min(asker.batch, owner.held.total)
    return batch > 0 and (asker.load + batch) / speed_of(asker, usual) < finish_s(owner, usual)


def portion(asker: Reservation, owner: Reservation, members: Collection[Reservation]) -> int:
    """Return how many samples the owner gives. members: the reservations of all nodes that train, with these two.

    It is what the asker lacks to finish together with all of them, and no more than lets the two finish together. Whole
    batches, unless the owner has less than one.
    """
    usual = mean_speed(members)
    if not would_finish_first(asker, owner, usual):
        return 0
    fast, slow = speed_of(asker, usual), speed_of(owner, usual)
    pair = (owner.load * fast - asker.load * slow) / (fast + slow)  # with so many more, the two finish together
    together_s = sum(reservation.load for reservation in members) / sum(
        speed_of(reservation, usual) for reservation in members
    )
    batches = int(min(pair, together_s * fast - asker.load) // asker.batch)
    return min(owner.held.total, max(1, batches) * asker.batch)
