"""Ask the daemon for an agreed or a kept model, and keep the script's waits within their budget. Runs on rank 0."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.agreement.budget import SHARE, Allowance, Spacing, WaitBudget
from adpsgd_node.core.agreement.message import FINAL_ROUND, NO_ROUND, KeptModel, round_at
from adpsgd_node.core.agreement.participant import Outcome
from adpsgd_node.model_buffer.agreement_table import Refusal, Stage
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait
from adpsgd_node.trainer.reporting.warning import inform

ANSWER_S = 1.0
"""Longest wait for an answer that the daemon can give at once."""
LATE_PART = 0.1
"""The daemon ends a round at its limit. The script waits for this part of the limit longer, and then goes on anyway."""
TAKE_S, TAKE_BYTES_PER_S = 1.0, 50e6
"""How long a daemon may take to hand over the agreed model. One that takes longer is frozen."""
LISTED_S = 2.0
"""How long the list of the peers' kept models counts as new."""
CHEAP = 0.25
"""A round that costs less than this part of what the time before it has earned lets the node try more often."""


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

    def __init__(self, header: Header, daemon: DaemonWait, wake_daemon: Callable[[], None], model_bytes: int) -> None:
        self._header = header
        self._table = header.agreement
        self._daemon = daemon
        self._wake_daemon = wake_daemon
        self._budget = WaitBudget()
        self._spacing = Spacing()
        self._take_s = TAKE_S + model_bytes / TAKE_BYTES_PER_S
        self._unchosen_s = 0.0
        self._tried_at_step = header.step
        self._listed: tuple[float, list[KeptModel]] = -math.inf, []
        """When the peers were last asked for their kept models, and their answer."""
        self._has_explained = self._has_lacked_bytes = False
        self._began = time.monotonic()
        """When the present wait has begun."""
        self._others_s: float | None = None
        """The part of the present round that was a wait for other nodes; None if the round has had no transfer."""

    @property
    def affords_each(self) -> bool:
        return not self._spacing.level

    @property
    def first_chosen_round(self) -> int:
        """The first round that this node may try, or 0 if it tries each."""
        return round_at(self._spacing.next_block)

    def chooses(self, position: int) -> bool:
        """Note that the script uses its model at a position, and return whether the node tries there."""
        return self._spacing.chooses(position)

    def announce(self, number: int, *, or_later: bool = False) -> None:
        """Tell the coordinator in which round this node means to take part; see `Report`."""
        if self._table.due != number:
            self._table.or_later = or_later
            self._table.due = number
            self._wake_daemon()

    def announce_none(self) -> None:
        self.announce(NO_ROUND)

    def trained(self, seconds: float, *, is_chosen: bool = True) -> None:
        """Count the training before a use. is_chosen: whether the node tries at that use."""
        self._unchosen_s += seconds
        if is_chosen:
            self._budget.trained(self._unchosen_s)
            self._unchosen_s = 0.0

    def agree(self, number: int, publish: Callable[[], None], rounds_left: int, saved: int) -> AgreedModel | None:
        """Take part in a round, if the node can afford it. Call `take` after an agreement, and `close` in any case.

        publish: returns once the model buffer has the script's present model.
        """
        table = self._table
        self._began, self._others_s, table.round = time.monotonic(), None, number
        if (allowance := self._allowance(rounds_left)) is None:
            return None
        publish()
        limit_s = allowance.limit_s - (time.monotonic() - self._began)
        if limit_s <= 0:
            self._others_s = 0.0
            return None
        table.saved, table.limit_s = saved, limit_s
        table.patience_s, table.transfer_s = min(allowance.patience_s, limit_s), allowance.transfer_s
        if not self._ask(Stage.AVERAGE, (1 + LATE_PART) * limit_s) or table.outcome == Outcome.MISSED:
            return None
        self._others_s = table.waited_s
        if table.outcome != Outcome.AGREED or self._header.leaving:
            return None
        if self._budget.cost_s < CHEAP * self._budget.income_s:
            self._spacing.narrow()
        return AgreedModel(table.key, table.nodes, table.saved_differently.decode(), number == FINAL_ROUND)

    def take(self, load: Callable[[], None]) -> bool:
        """Let the daemon put the agreed model in place of the published one, and `load` that into the script's model.

        Returns False if the daemon has not replaced all of it in time. Each part that it has replaced is loaded.
        """
        return self._replace(Stage.TAKE, load, self._take_s)

    def close(self) -> None:
        """Leave the round, and count its time."""
        self._post(Stage.NOTHING)
        seconds = time.monotonic() - self._began
        self._budget.spent(seconds, None if self._others_s is None else seconds - self._others_s)

    # Kept models. A script that catches up trains nothing meanwhile, so these waits have no budget.

    def kept_by_peers(self, *, refresh: bool = False) -> list[KeptModel]:
        """Return the models that the scripts of other nodes have kept, the oldest first."""
        if refresh or time.monotonic() > self._listed[0] + LISTED_S:
            numbers = self._table.kept if self._ask(Stage.LIST, math.inf) else ()
            models = map(KeptModel, numbers[::2], numbers[1::2])
            self._listed = time.monotonic(), [model for model in models if model.round]
        return self._listed[1]

    def fetch(self, model: KeptModel) -> bool:
        """Let the daemon copy one of these to `FETCHED_FILE`; return whether it has."""
        self._table.round, self._table.kept_steps = model
        has_file = self._ask(Stage.FETCH, math.inf) and bool(self._table.is_done)
        if not has_file:  # the peer's script may have kept a newer model in its place
            self._listed = -math.inf, []
        return has_file

    def show(self, name: str, load: Callable[[], None]) -> bool:
        """Like `take`, for the model in a file of the kept models' folder. Nothing changes unless this returns True."""
        self._table.file = name.encode()
        return self._replace(Stage.SHOW, lambda: load() if self._table.is_done else None, math.inf)

    def put_back(self, load: Callable[[], None]) -> None:
        """Like `take`, for the node's own model."""
        self._replace(Stage.PUT_BACK, load, math.inf)

    def _replace(self, stage: Stage, load: Callable[[], None], limit_s: float) -> bool:
        """Let the daemon replace the published model, and `load` the result; return whether the daemon was done.

        If the script went on in between, it would publish its old weights, and then get their difference once more. So
        even Ctrl-C takes effect only afterwards.
        """
        table = self._table
        request, deadline = table.request + 1, time.monotonic() + limit_s

        def complete() -> bool:
            table.stage, table.request = stage, request
            self._wake_daemon()
            self._daemon.wait_until(lambda: table.answered == request, deadline)
            if table.answered != request:
                self._post(Stage.NOTHING)  # the daemon replaces no further part
            load()
            return table.answered == request and bool(table.is_done)

        try:
            return complete()
        except (KeyboardInterrupt, SystemExit):
            complete()
            raise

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
        table.interval_steps, self._tried_at_step = self._header.step - self._tried_at_step, self._header.step
        if not self._ask(Stage.ESTIMATE, min(ANSWER_S, budget.credit_s)) or table.refusal == Refusal.NOT_NOW:
            return None
        if table.refusal == Refusal.BYTES:
            # A late script has had only a few real steps before its first validation.
            self._spacing.widen(for_good=self._has_lacked_bytes)
            self._has_lacked_bytes = True
            self._explain("more would take over half of the bytes that this node may send")
        elif (allowance := budget.allow(table.link_s, rounds_left)) is not None:
            return allowance
        else:
            self._spacing.widen()
            self._explain(
                f"an agreement takes about {budget.cost_s:.2g} s besides the wait for other nodes, and all together "
                f"may take only {SHARE:.0%} of the time for which the script has trained in this start"
            )
        return None

    def _explain(self, why: str) -> None:
        if not self._has_explained:
            self._has_explained = True
            inform(
                f"this node agrees with the others on the model of only some validations, as {why}. In the others, its "
                "script has this node's own model; the run's final model is not affected"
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
