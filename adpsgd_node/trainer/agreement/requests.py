"""Ask the daemon for the agreed model of an epoch, and keep the script's waits within their budget. Runs on rank 0."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.epoch_agreement.budget import SHARE, Allowance, WaitBudget
from adpsgd_node.core.epoch_agreement.message import FINAL_ROUND, NO_ROUND
from adpsgd_node.core.epoch_agreement.participant import Outcome
from adpsgd_node.model_buffer.agreement_table import Refusal, Stage
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait
from adpsgd_node.trainer.reporting.warning import inform

ANSWER_S = 1.0
"""Longest wait for an answer that the daemon can give at once."""
LATE_PART = 0.1
"""The daemon ends a round at its limit. The script waits for this part of the limit longer, and then goes on anyway."""
RETRY_S = 10.0
"""Time after which a node that has stopped trying checks again whether it can afford a round."""


@dataclass(frozen=True, slots=True)
class AgreedModel:
    """What is known of a model on which nodes have agreed."""

    key: int
    """The same on these nodes, and different for each agreement."""
    nodes: int
    saved_differently: str = ""
    """See `Place.saved_differently`."""
    is_final: bool = False
    """Whether this is the final round's model. Only that round compares what the scripts have saved."""


class Requests:
    """The requests of one script."""

    def __init__(self, header: Header, daemon: DaemonWait, wake_daemon: Callable[[], None]) -> None:
        self._header = header
        self._table = header.agreement
        self._daemon = daemon
        self._wake_daemon = wake_daemon
        self._budget = WaitBudget()
        self._retry_at = -math.inf
        self._has_explained = False
        self._began = time.monotonic()
        """When the present wait has begun."""
        self._others_s: float | None = None
        """The part of the present round that was a wait for other nodes; None if the round has had no transfer."""

    @property
    def is_suspended(self) -> bool:
        """Whether the node does not try at present, as a round would cost too much."""
        return time.monotonic() < self._retry_at

    def announce(self, number: int) -> None:
        """Tell the coordinator in which round this node means to take part."""
        if self._table.due != number:
            self._table.due = number
            self._wake_daemon()

    def trained(self, seconds: float) -> None:
        self._budget.trained(seconds)

    def agree(self, number: int, publish: Callable[[], None], rounds_left: int, saved: int) -> AgreedModel | None:
        """Take part in a round, if the node can afford it. Call `take` after an agreement, and `end` in any case.

        publish: returns once the model buffer has the script's present model.
        """
        table = self._table
        self._began, self._others_s = time.monotonic(), None
        if self.is_suspended or (allowance := self._allowance(rounds_left)) is None:
            return None
        publish()
        limit_s = allowance.limit_s - (time.monotonic() - self._began)
        if limit_s <= 0:
            self._others_s = 0.0
            return None
        table.round, table.saved, table.limit_s = number, saved, limit_s
        table.patience_s, table.transfer_s = min(allowance.patience_s, limit_s), allowance.transfer_s
        if not self._ask(Stage.AVERAGE, (1 + LATE_PART) * limit_s) or table.outcome == Outcome.MISSED:
            return None
        self._others_s = table.waited_s
        if table.outcome != Outcome.AGREED or self._header.leaving:
            return None
        return AgreedModel(table.key, table.nodes, table.saved_differently.decode(), number == FINAL_ROUND)

    def take(self, load: Callable[[], None]) -> None:
        """Let the daemon put the agreed model in place of the published one, and `load` that into the script's model.

        If the script went on in between, it would publish its old weights, and then get their difference once more. So
        even Ctrl-C takes effect only afterwards.
        """
        table = self._table
        request = table.request + 1

        def complete() -> None:
            table.stage, table.request = Stage.TAKE, request
            self._wake_daemon()
            self._daemon.wait(lambda: table.answered == request)
            load()

        try:
            complete()
        except (KeyboardInterrupt, SystemExit):
            complete()
            raise

    def end(self) -> None:
        """Leave the round, and count its time."""
        self._table.due = NO_ROUND
        self._post(Stage.NOTHING)
        seconds = time.monotonic() - self._began
        self._budget.spent(seconds, None if self._others_s is None else seconds - self._others_s)

    def await_votes(self, late_samples: int, *, waits: bool) -> None:
        """Spread this script's vote. waits: also wait until the run has ended, or the other nodes train on.

        late_samples: the progress that may still be news of the last epoch.
        """
        header, began = self._header, time.monotonic()
        enough = header.global_samples + late_samples
        self._post(Stage.VOTE)
        if waits:
            self._daemon.wait_until(
                lambda: header.stopping or bool(header.leaving) or header.global_samples > enough,
                began + self._budget.vote_s,
            )
        self._budget.spent(time.monotonic() - began)

    def _allowance(self, rounds_left: int) -> Allowance | None:
        table, budget = self._table, self._budget
        if not self._ask(Stage.ESTIMATE, min(ANSWER_S, budget.credit_s)) or table.refusal == Refusal.NOT_NOW:
            return None
        if table.refusal == Refusal.BYTES:
            self._suspend("that would take more than half of the bytes that this node may send in an epoch")
        elif (allowance := budget.allow(table.link_s, rounds_left)) is not None:
            return allowance
        else:
            self._suspend(
                f"that takes about {budget.cost_s:.2g} s besides the wait for other nodes, and may take only "
                f"{SHARE:.0%} of a pass, which is {budget.income_s:.2g} s"
            )
        return None

    def _suspend(self, why: str) -> None:
        self._retry_at = time.monotonic() + RETRY_S
        if not self._has_explained:
            self._has_explained = True
            inform(
                f"this node does not agree with the others on each epoch's model, as {why}. Its script validates and "
                "saves this node's own model; the run's final model is not affected"
            )

    def _post(self, stage: Stage) -> int:
        self._table.stage = stage
        self._table.request += 1
        self._wake_daemon()
        return self._table.request

    def _ask(self, stage: Stage, limit_s: float) -> bool:
        """Make a request; return whether the daemon has answered in time. A node that leaves waits no longer."""
        table, request = self._table, self._post(stage)
        self._daemon.wait_until(
            lambda: table.answered == request or bool(self._header.leaving), time.monotonic() + limit_s
        )
        return table.answered == request
