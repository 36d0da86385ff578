"""Remember what a responder has applied until the initiator is known to have applied its half (invariant 2).

An entry lasts from `open` to `end` (after a clean close) or `reconcile` (after a broken stream). Both bar the exchange:
its id, and all lower ids of the same boot of the initiator, are never accepted again. Ids increase, and an initiator
runs one exchange at a time with a peer. So a message or an `Open` that arrives after its own `Reconcile` can never be
applied. A decline bars the exchange as well, because chunks may have come with the `Open`. Barring costs one integer
per initiator.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

from adpsgd_node.core.exchange.frame import ReconcileOutcome
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

MAX_OPEN_ENTRIES = 16
"""Maximum number of exchanges that are running or waiting to be reconciled. Each keeps at most one window of chunks."""

MAX_GIVEN_UP = 1024
"""Maximum number of abandoned exchanges to remember, so that their initiators can be told. The oldest is dropped
first."""

MAX_BARRED_INITIATORS = 16_384
"""Maximum number of initiators' boots whose highest ended exchange id is kept. The one heard from longest ago is
dropped first."""

Undo = TypeVar("Undo")


class ExchangeKey(NamedTuple):
    initiator: NodeId
    exchange_id: int

    def __str__(self) -> str:
        return f"{self.initiator}/{self.exchange_id}"


@dataclass(slots=True)
class _Entry(Generic[Undo]):
    undo: dict[int, Undo] = field(default_factory=dict)
    recorded: int = 0


class Journal(Generic[Undo]):
    """The chunks that were applied here and not acknowledged yet, by exchange. `Undo` is whatever undoes one chunk."""

    def __init__(self) -> None:
        self._entries: dict[ExchangeKey, _Entry[Undo]] = {}
        self._barred: RecentDict[NodeId, int] = RecentDict(MAX_BARRED_INITIATORS)
        self._given_up: RecentDict[ExchangeKey, ReconcileOutcome] = RecentDict(MAX_GIVEN_UP)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def full(self) -> bool:
        return len(self._entries) >= MAX_OPEN_ENTRIES

    def is_open(self, key: ExchangeKey) -> bool:
        return key in self._entries

    def barred(self, key: ExchangeKey) -> bool:
        """Return whether this exchange, or a later one of the same initiator, has ended already."""
        return key.exchange_id <= self._barred.get(key.initiator, 0)

    def bar(self, key: ExchangeKey) -> None:
        """Never again accept this exchange, or an earlier one of the same initiator."""
        self._barred[key.initiator] = max(key.exchange_id, self._barred.get(key.initiator, 0))

    def open_with(self, initiator: NodeId) -> bool:
        """Return whether an exchange with this boot of the initiator has not ended yet."""
        return any(key.initiator == initiator for key in self._entries)

    def initiator_gave_up(self, key: ExchangeKey, running: Container[ExchangeKey]) -> bool:
        """Return whether the initiator of `key` has given up its earlier exchanges here, of which none is running.

        An initiator starts no exchange with a peer while an earlier one with the same peer is unreconciled. It gives
        that one up only after the peer has been dead for an hour.
        """
        earlier = self.keys_of(key.initiator)
        return bool(earlier) and all(each.exchange_id < key.exchange_id and each not in running for each in earlier)

    def open(self, key: ExchangeKey) -> None:
        """Add an entry. The caller has checked `full`, `barred` and `open_with`."""
        assert not self.full
        assert not self.barred(key)
        assert key not in self._entries
        self._entries[key] = _Entry()

    def record(self, key: ExchangeKey, index: int, undo: Undo) -> None:
        """Store what undoes chunk `index`."""
        entry = self._entries[key]
        entry.undo[index] = undo
        entry.recorded += 1

    def recorded(self, key: ExchangeKey) -> int:
        """Return how many chunks of an open entry were applied here, acknowledged or not; 0 if there is no entry."""
        entry = self._entries.get(key)
        return entry.recorded if entry is not None else 0

    def acknowledge(self, key: ExchangeKey, through: int) -> None:
        """Drop what undoes chunks [0, through)."""
        entry = self._entries[key]
        for index in [index for index in entry.undo if index < through]:
            del entry.undo[index]

    def end(self, key: ExchangeKey, applied_through: int) -> list[tuple[int, Undo]]:
        """Remove an entry; return the chunks to undo, newest first. Returns none for unknown or ended entries."""
        self.bar(key)
        entry = self._entries.pop(key, None)
        if entry is None:
            return []
        return sorted(((i, u) for i, u in entry.undo.items() if i >= applied_through), key=lambda p: -p[0])

    def reconcile(self, key: ExchangeKey, applied_through: int) -> tuple[ReconcileOutcome, list[tuple[int, Undo]]]:
        """Remove an entry because the initiator sent `Reconcile`. Idempotent: a repeated call undoes nothing more."""
        if key in self._given_up:
            return self._given_up[key], []
        known = self.is_open(key) or self.barred(key)
        return (ReconcileOutcome.SETTLED if known else ReconcileOutcome.UNKNOWN), self.end(key, applied_through)

    def forget(self, initiator: NodeId, outcome: ReconcileOutcome = ReconcileOutcome.EVICTED) -> int:
        """Remove the entries of a boot that is gone; what was applied here stays. Returns how many there were.

        outcome: what the initiator is told if it sends `Reconcile` after all.
        """
        keys = self.keys_of(initiator)
        for key in keys:
            self.bar(key)
            del self._entries[key]
            self._given_up[key] = outcome
        return len(keys)

    def keys_of(self, initiator: NodeId) -> list[ExchangeKey]:
        """Return the open entries of one boot of an initiator."""
        return [key for key in self._entries if key.initiator == initiator]

    def initiators(self) -> list[NodeId]:
        """Return the initiators of all entries, the oldest entry first."""
        return [key.initiator for key in self._entries]
