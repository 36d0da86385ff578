"""Compare what the live nodes believe about each other with the truth."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Mapping

from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.ids import NodeId
from adpsgd_node.wire.admin import Status
from chaos.cluster import Cluster
from chaos.life import Life
from support.patience import Patience

__all__ = ["View", "agree", "consensus_distance", "view_of", "views_of"]

POLL_S = 0.2
ANSWER_S = 30.0
"""Longest wait for a restarted daemon's first answer."""

View = frozenset[NodeId]


def view_of(status: Status) -> View:
    """Return the lives that a node lists as alive, itself included."""
    return frozenset(entry.member.id for entry in status.members if entry.member.state is MemberState.ALIVE)


async def ask_all(lives: Iterable[Life]) -> dict[Life, Status | None]:
    chosen = list(lives)
    return dict(zip(chosen, await asyncio.gather(*(life.ask() for life in chosen)), strict=True))


def views_of(statuses: Mapping[Life, Status | None]) -> set[View]:
    """Return the different lists of live members; a node that does not answer has an empty one."""
    return {frozenset() if status is None else view_of(status) for status in statuses.values()}


async def agree(cluster: Cluster, since_s: float, limit_s: float) -> tuple[float | None, set[View]]:
    """Wait until all live nodes list exactly each other as alive.

    Returns how many seconds after `since_s` (monotonic) that was, or None if it was not within `limit_s`; and the
    different lists at that moment. A daemon that is still starting has no list, so the limit waits for its answer.
    """
    patience, answered = Patience(ANSWER_S), set[Life]()
    while True:
        living = [life for life in cluster.current if life.alive]
        statuses = await ask_all(living)
        answered |= {life for life, status in statuses.items() if status is not None}
        if not answered.issuperset(living) and not patience.is_over():
            since_s = time.monotonic()
        views = views_of(statuses)
        took_s = time.monotonic() - since_s
        if views == {frozenset(life.identity for life in living)}:
            return took_s, views
        if took_s > limit_s:
            return None, views
        await asyncio.sleep(POLL_S)  # until the next check


def consensus_distance(statuses: Mapping[Life, Status | None]) -> float:
    """Return the mean relative distance that the nodes measured in their latest exchanges; NaN if there were none."""
    known = [s.consensus_distance for s in statuses.values() if s is not None and not math.isnan(s.consensus_distance)]
    return sum(known) / len(known) if known else math.nan
