"""Keep a budget of bytes for exchanges beyond the local network, and announce the traffic where there is no budget."""

from __future__ import annotations

from rich.filesize import decimal

from adpsgd_node.core.exchange.encoding import QUARTER, SMALL_ELEMENTS, bytes_per_value
from adpsgd_node.core.gain.interval import BYTE_BUDGET
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.telemetry.log import EventLog

DISTANT_ADAPTATION = 0.2
"""Part of the way by which one exchange moves the share of those that leave the local network."""
MOST_RESERVED = 0.5
"""Part of the budget that agreements on the epochs' models may take."""
MEASURED_S = 20.0
MEASURED_STEPS = 10
"""The announced traffic is measured over at least so much time, and so many steps."""
NOTABLE = 2 * BYTE_BUDGET
"""Bytes for each parameter and step from which the traffic is announced."""


class Traffic:
    """The bytes that one node may send if it chooses how often it exchanges."""

    def __init__(self, config: ExchangeConfig) -> None:
        self.metered = config.metered
        self._codec = config.codec
        self._distant = 1.0
        """The share of this node's recent exchanges that count toward the budget."""
        self._began: tuple[float, float] | None = None
        """The time and the node's steps when the present measurement began."""
        self._sent = 0
        self._reserved = 0.0
        """The part of the budget that agreements on the epochs' models take from the exchanges."""
        self._announced = False

    def value_bytes(self, elements: int) -> float:
        """Return `Situation.value_bytes` for a model of so many values."""
        return self._distant * bytes_per_value(self._codec, elements)[0] / (1 - self._reserved)

    def allowance(self, interval_steps: float, *, local: bool) -> float:
        """Record that this node starts an exchange, and return the bytes that the exchange may send for each value."""
        free = local and not self.metered
        self._distant += DISTANT_ADAPTATION * ((not free) - self._distant)
        if free:  # 16 bits would be neither faster nor more exact
            return QUARTER.value_bytes
        return min(QUARTER.value_bytes, (1 - self._reserved) * BYTE_BUDGET * interval_steps)

    def reserve(self, value_bytes: float, elements: int, steps: int, *, divided: bool) -> bool:
        """Take so many bytes for each value from the budget of `steps` steps; return False if that is too much."""
        has_budget = elements > SMALL_ELEMENTS and (self.metered or not divided)
        part = self._distant * value_bytes / (BYTE_BUDGET * max(1, steps)) if has_budget else 0.0
        fits = part <= MOST_RESERVED
        self._reserved = part if fits else 0.0
        return fits

    def count(self, sent_bytes: int) -> None:
        """Add bytes that no exchange has sent to the traffic that is announced."""
        self._sent += sent_bytes

    def sent(self, count: int, now: float, steps: float, elements: int) -> None:
        """Record the bytes of an exchange, and log once what an hour costs if that is well above the budget."""
        if self._announced or self.metered or elements <= SMALL_ELEMENTS:
            return
        if self._began is None or steps < self._began[1]:
            self._began, self._sent = (now, steps), 0
            return
        self._sent += count
        seconds, steps = now - self._began[0], steps - self._began[1]
        if seconds < MEASURED_S or steps < MEASURED_STEPS:
            return
        self._began, self._announced = None, self._sent > NOTABLE * elements * steps
        if self._announced:
            EventLog("node").notice(
                f"this node exchanges as often as saves time, and sends about "
                f"{decimal(round(3600 * self._sent / seconds))} an hour. If that traffic is billed, as between a "
                "cloud's zones, start all nodes with --metered"
            )
