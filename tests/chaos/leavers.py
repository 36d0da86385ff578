"""Compare what lives that left in good order took from each other, soon after, so that their ledgers can be deleted."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from adpsgd_node.ids import NodeId
from chaos.launch import ROUNDING_FILE
from chaos.ledger import pair_drift, read_ledgers
from chaos.life import Life

__all__ = ["Leavers"]


@dataclass(slots=True)
class _Leaver:
    life: Life
    report: dict[str, Any]
    met: set[Life]
    """The lives with which it may have exchanged and that have not been compared with it."""


class Leavers:
    """The lives of a run that left in good order, at any time.

    A node that leaves while a peer is frozen or cut off cannot settle everything: such pairs are left out.
    """

    def __init__(self) -> None:
        self.drift = 0.0
        """Largest change of the sum of all models by the exchanges of two lives, or by rounding in one, relative to a
        model."""
        self.where = ""
        """Those lives."""
        self._pairs = 0.0
        self._rounding: Any = 0.0
        self._kept: list[_Leaver] = []

    def sum_drift(self, nodes: int) -> float:
        """Return how much all exchanges of these lives changed the sum of the models, relative to the sum.

        Rounding in one life may cancel that in another, as it does in the sum.
        """
        return float(np.linalg.norm(self._rounding) + self._pairs) / nodes

    def ended(self, life: Life, others: Iterable[Life]) -> None:
        """Compare a life that is over with those that left before it. `others`: the latest lives of all nodes."""
        report = life.report()
        if life.ended_in_order and report.get("final"):
            leaver = _Leaver(life, report, {*others} - {life})
            if report["norm"]:
                self._rounding += np.load(life.folder / ROUNDING_FILE) / report["norm"]
                self._note((report["unattributed"] + report["received_error"]) / report["norm"], str(life))
            for earlier in self._kept:
                if life in earlier.met:
                    self._compare(earlier, leaver)
            self._kept.append(leaver)
        else:
            life.drop_ledger()  # its memory is gone: there is nothing to compare
        for earlier in self._kept:
            earlier.met.discard(life)
            if not earlier.met:
                earlier.life.drop_ledger()
        self._kept = [earlier for earlier in self._kept if earlier.met]

    def _compare(self, one: _Leaver, other: _Leaver) -> None:
        norms = [leaver.report["norm"] for leaver in (one, other) if leaver.report["norm"]]
        ledgers = read_ledgers([one.life.folder, other.life.folder])
        drift, where = pair_drift(ledgers, min(norms, default=0.0), _open_pairs(one) | _open_pairs(other))
        self._pairs += drift
        self._note(drift, where)

    def _note(self, drift: float, where: str) -> None:
        if drift > self.drift:
            self.drift, self.where = drift, where


def _open_pairs(leaver: _Leaver) -> set[frozenset[NodeId]]:
    """Return the pairs of lives between which this one left an exchange unsettled."""
    own = NodeId(leaver.report["name"], leaver.report["boot"])
    return {frozenset((own, NodeId(name, boot))) for name, boot in leaver.report["unsettled"]}
