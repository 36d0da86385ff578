"""Choose the part of each step's micro-batches that the script computes. `core/division.py` has the rule."""

from __future__ import annotations

import math
from collections.abc import Callable

from adpsgd_node.core.division import Offer
from adpsgd_node.core.gain import Mode
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.gain.meter import GainMeter
from adpsgd_node.model_buffer import Header
from adpsgd_node.telemetry.log import EventLog

CHOOSE_EVERY_S = 1.0
"""Time between two choices of the part, unless the script's offer or the number of nodes changes."""
MAX_LINES = 8
"""Changes of the part that are logged. `status` and the metrics show the later ones."""


class Divider:
    """The part of one node's steps."""

    def __init__(
        self, run: Run, meter: GainMeter, choose: Callable[[Offer], int], exchange: Callable[[], bool]
    ) -> None:
        """Begin with whole steps.

        choose: returns the best part, given what the node's exchanges cost.
        exchange: starts an exchange without a step, and returns whether the node has a partner for that.
        """
        self._exchange, self._has_asked = exchange, False
        self._run, self._meter, self._choose = run, meter, choose
        self.shown = (0, 0)
        """The micro-batches in the script's present steps and in whole ones; zeros if they are the same."""
        self._chosen_at = -math.inf
        self._chosen_for = (0, 0)
        """The script's accumulation and the number of nodes at the last choice."""
        self._part = self._lines = 0
        self._logged_divisor = 1.0
        self._reported_end = False
        self._log = EventLog("node")

    def follow(self, header: Header, now: float) -> int:
        """Give the meter the script's divisor, and return the value for `Header.part`.

        Publish the gain before that value, so that no larger step ever gets the gain of a smaller one.
        """
        meter, whole = self._meter, header.accumulation
        own = min(whole, header.own_part or whole)
        header.divides, header.noise = meter.divides, meter.estimates.noise.of_gradient
        # Only an exchange shows how fast the link is, and whether the peer's version can divide.
        # If the first one followed the first step, the second step would be whole, too.
        may_divide = whole > 1 and meter.divides and not header.keeps_whole
        if may_divide and not (meter.has_exchanged or self._has_asked):
            self._has_asked = self._exchange()
        nodes = meter.gain().nodes if may_divide and meter.has_exchanged else 1
        if nodes == 1:
            self._part = whole
        elif (whole, nodes) != self._chosen_for or now - self._chosen_at >= CHOOSE_EVERY_S:
            offer = Offer(whole=whole, part=own, any_part=bool(header.any_part), optimizer_time=header.optimizer_time)
            self._part, self._chosen_at = self._choose(offer), now
        self._chosen_for = whole, nodes
        meter.divisor = whole / max(own, self._part) if whole else 1.0
        meter.script_batch = header.own_step_size.batch if whole else 0
        self.shown = (own, whole) if own < whole else (0, 0)
        if whole > 1 and own == self._part:
            self._report(own, whole, nodes)
        return self._part

    def _report(self, part: int, whole: int, nodes: int) -> None:
        """Log a new part, and that a node of an earlier version has ended the dividing."""
        if self._run.state.divide is Mode.ENDED and not self._reported_end:
            self._reported_end = True
            self._log.notice(
                "the run does not divide the script's steps, because one of its nodes runs an earlier version. For a "
                "faster run, upgrade all nodes before the next one"
            )
        if whole / part == self._logged_divisor or self._lines == MAX_LINES:
            return
        self._logged_divisor, self._lines = whole / part, self._lines + 1
        fact = f"this node computes {part} of the script's {whole} micro-batches in a step"
        if self._lines == 1:
            self._log.notice(
                f"the nodes divide each step: {fact}. To keep whole steps, start a new run with --no-divide"
            )
        else:
            self._log.info(fact, nodes=nodes)
