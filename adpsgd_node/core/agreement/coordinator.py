"""Decide which nodes take part in a round, and when the round begins.

A round begins when no further node is expected, or when the patience of one that waits has run out. A node is expected
if its last report allows for that round, or if it has never reported here. So nobody waits for a node that has passed
the round, and a node whose script has frozen is waited for in one round only.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from adpsgd_node.core.agreement.message import ALONE, CALL_S, FINAL_ROUND, NO_ROUND, Place, Report, places_in_tree
from adpsgd_node.ids import NodeId


@dataclass(slots=True)
class _Entry:
    """The last report of one node."""

    report: Report
    heard_at: float
    place: Place | None = None
    """The answer to an arrival, once its round has begun."""
    is_overdue: bool = False
    """Whether a round has had to do without this node since that report."""

    def is_coming_to(self, arrival: Report) -> bool:
        own = self.report
        is_before = own.or_later and NO_ROUND < own.round < arrival.round < FINAL_ROUND and not self.is_overdue
        # The round for a moving average follows that for the model before the node can send a further report.
        is_on_its_way = is_before and not self.is_waiting
        is_due = own.round == arrival.round and not own.has_arrived
        return (is_due or is_on_its_way) and own.schema == arrival.schema

    @property
    def is_waiting(self) -> bool:
        return self.report.has_arrived and self.place is None

    @property
    def waits_until(self) -> float:
        return self.heard_at + self.report.patience_s


class Coordinator:
    """The coordinator that each node has. Only that of the first member is called, as long as that one answers."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._members: dict[NodeId, int] = {}
        """The nodes that may take part, each with its position in the order of a tree."""
        self._entries: dict[NodeId, _Entry] = {}
        self._last_round = 0
        """The latest round with a tree, apart from the final one. Late nodes get no second tree with another model."""

    def members_changed(self, members: Sequence[NodeId], now: float) -> None:
        """Set the nodes that may take part, in the order of a tree."""
        self._members = {node: position for position, node in enumerate(members)}
        self._entries = {node: entry for node, entry in self._entries.items() if node in self._members}
        self.begin_due_rounds(now)

    def hear(self, report: Report, now: float) -> None:
        """Process a report. That of a node which is not known as a member is ignored."""
        known = self._entries.get(report.source)
        if report.source not in self._members or (known is not None and report.sequence < known.report.sequence):
            return
        is_repeated = known is not None and report.sequence == known.report.sequence
        self._entries[report.source] = _Entry(report, now, known.place if known and is_repeated else None)
        self.begin_due_rounds(now)

    def answer(self, report: Report) -> Place | None:
        """Return the answer to a report that was heard; None while its node is to wait."""
        entry = self._entries.get(report.source)
        if entry is None or entry.report.sequence != report.sequence or not report.has_arrived:
            return ALONE
        return entry.place

    def begin_due_rounds(self, now: float) -> None:
        """Begin the rounds that wait for nobody. Call this when the patience of a node may have run out."""
        rounds: dict[tuple[int, bytes], list[_Entry]] = {}
        for entry in self._entries.values():
            if entry.is_waiting and now - entry.heard_at > CALL_S:  # a node that still waits would have asked again
                entry.place = ALONE
            elif entry.is_waiting:
                rounds.setdefault((entry.report.round, entry.report.schema), []).append(entry)
        for waiting in rounds.values():
            self._decide(waiting, now)

    def _decide(self, waiting: list[_Entry], now: float) -> None:
        """Begin one round, or send away some of the nodes that wait for it, or let all wait on."""
        impatient = [entry for entry in waiting if now >= entry.waits_until]
        expected = self._count_expected(waiting)
        is_minority = len(waiting) <= expected and len(impatient) < len(waiting)
        sent_away: list[_Entry] = []
        if waiting[0].report.round <= self._last_round:
            sent_away = waiting
        elif impatient and is_minority:  # a node with little credit must not cost most others their agreement
            sent_away = impatient
        elif impatient or not expected:
            self._begin(waiting, now)
        for entry in sent_away:
            entry.place = ALONE

    def _count_expected(self, waiting: list[_Entry]) -> int:
        """Return the number of nodes that have yet to arrive."""
        first = waiting[0].report

        def is_expected(node: NodeId) -> bool:
            return (entry := self._entries.get(node)) is None or entry.is_coming_to(first)

        silent = {node for entry in waiting for node in entry.report.silent}
        return sum(map(is_expected, self._members.keys() - silent))

    def _begin(self, waiting: list[_Entry], now: float) -> None:
        reports = sorted((entry.report for entry in waiting), key=lambda report: self._members[report.source])
        places = places_in_tree(self._rng.getrandbits(64), reports)
        for entry in waiting:
            entry.place = places[entry.report.source]
        if len(reports) > 1 and reports[0].round != FINAL_ROUND:
            self._last_round = reports[0].round
        for entry in self._entries.values():
            entry.is_overdue |= entry.is_coming_to(reports[0])
        for node in self._members.keys() - self._entries.keys():  # it has never reported, and is not waited for again
            self._entries[node] = _Entry(Report(source=node, sequence=0), now)
