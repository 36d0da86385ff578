"""Pass the script's offer to divide its steps to the controller, and log the part that it chooses."""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.core.gain.division import Offer
from adpsgd_node.daemon.gain.meter import GainMeter
from adpsgd_node.model_buffer import Header
from adpsgd_node.telemetry.log import EventLog

MAX_LINES = 8
"""Changes of the part that are logged. `status` and the metrics show the later ones."""


class Divider:
    """The part of one node's steps."""

    def __init__(self, meter: GainMeter, exchange: Callable[[], bool]) -> None:
        """exchange: starts an exchange without a step, and returns whether the node has a partner for that."""
        self._exchange, self._has_asked = exchange, False
        self._meter = meter
        self.shown = (0, 0)
        """The micro-batches in the script's present steps and in whole ones; zeros if they are the same."""
        self._lines = 0
        self._logged_divisor = 1.0
        self._log = EventLog("node")

    def follow(self, header: Header, now: float) -> float:
        """Show the controller the script's offer, and return the value for `Header.part`.

        Publish the gain before that value, so that no larger step ever gets the gain of a smaller one.
        """
        meter, controller, whole = self._meter, self._meter.controller, header.accumulation
        own = min(whole, header.own_part or whole)
        header.divides, header.noise = meter.divides, controller.estimates.noise
        may_divide = whole > 1 and meter.divides and not header.keeps_whole
        # If the first exchange followed the first step, the second step would be whole, too.
        if may_divide and not (controller.has_exchanged or self._has_asked):
            self._has_asked = self._exchange()
        meter.count()
        offer = Offer(
            whole=whole,
            part=own,
            optimizer_time=header.optimizer_time,
            has_fixed_steps=bool(header.has_fixed_steps),
        )
        part = controller.part(offer, now, may_divide=may_divide)
        controller.script_batch = header.own_step_size.batch if whole else 0
        # Steps that follow a mean differ by a micro-batch, which is no change to show.
        has_followed = abs(own - part) < 1
        usual = round(part) if has_followed else own
        self.shown = (usual, whole) if usual < whole else (0, 0)
        if whole > 1 and has_followed and not controller.part_warms_up:
            self._report(usual, whole)
        return part

    def _report(self, part: int, whole: int) -> None:
        """Log a new part."""
        if whole / part == self._logged_divisor or self._lines == MAX_LINES:
            return
        self._logged_divisor, self._lines = whole / part, self._lines + 1
        fact = f"this node computes {part} of the script's {whole} micro-batches in a step"
        if self._lines == 1:
            self._log.notice(
                f"the nodes divide each step: {fact}. To keep whole steps, start a new run with --no-divide"
            )
        else:
            self._log.info(fact, nodes=self._meter.gain().nodes)
