"""Warn if the script has another learning rate on a peer than on this node, at the same position of the run.

This checks the outcome of all that makes counters and schedulers follow the run, however the script sets its rate.
`core/rate_history.py` decides whether two rates differ.
"""

from __future__ import annotations

from collections.abc import Mapping

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.rate_history import ComparedRates
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names


class RateComparison:
    """The peers whose learning rate differs from this node's. The log gets one warning of them."""

    def __init__(self, training: TrainerView, log: EventLog) -> None:
        self.problem = ""
        """Empty unless the latest comparison with some peer has found a difference."""
        self._training, self._log = training, log
        self._latest: dict[str, ComparedRates | None] = {}
        self._has_warned = False

    def read(self, reports: Mapping[str, SelfReport]) -> None:
        """Compare this node's rates with those in the reports of its peers, which are given by name."""
        # A result stands while there is nothing to compare, as during an evaluation.
        self._latest = {name: self._compare(report) or self._latest.get(name) for name, report in reports.items()}
        differing = [
            f"{found.theirs:.3g} on {name} (here {found.own:.3g})"
            for name, found in sorted(self._latest.items())
            if found is not None and found.differs
        ]
        self.problem = ""
        if differing:
            self.problem = (
                f"the script's learning rates differ at the same position of the run: {join_names(differing)}. Use the "
                "same settings on all nodes, and compute the learning rate from the step or the epoch, not from this "
                "machine's time or training loss. In a script that calls join(), use a scheduler of torch"
            )
            if not self._has_warned:
                self._has_warned = True
                self._log.warning(self.problem)

    def _compare(self, report: SelfReport) -> ComparedRates | None:
        if not report.rates:  # the peer has just begun
            return None
        own = self._training.batch
        return self._training.rates.compare(report.rates, report.batch / own if report.batch and own else 1.0)
