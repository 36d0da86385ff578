"""Count messages that cannot be read, and log the first of each kind."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from adpsgd_node.errors import ImpersonationError, OversizeError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Method, StreamMethod, caller_host
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import Metrics, PacketFault

LOG_AGAIN_S = 300.0


class MessageChecks:
    """Checks around every handler of an incoming call."""

    def __init__(self, metrics: Metrics, listens: Callable[[], Address]) -> None:
        """`listens` returns the address on which this node receives messages."""
        self._metrics = metrics
        self._listens = listens
        self._log = EventLog("intake")
        self._once = OncePer(LOG_AGAIN_S)

    @contextmanager
    def checked(self, method: Method | StreamMethod) -> Iterator[None]:
        """Count and log a `WireError` that a handler raises, and raise it again."""
        try:
            yield
        except WireError as error:
            fault = _fault(error)
            self._metrics.packet_rejected(fault)
            if self._once.due((method, fault), asyncio.get_running_loop().time()):
                way = f"a message from {caller_host() or 'this machine'} to {self._listens()}"
                self._log.warning(
                    f"refused {way}, because the sender's certificate is for another node name"
                    if fault is PacketFault.NAME
                    else f"could not read {way}, and ignored it; training goes on. If this repeats, install the same "
                    "version of adpsgd-node on both machines",
                    method=method.value,
                    cause=error,
                )
            raise


def _fault(error: WireError) -> PacketFault:
    """Return what was wrong with a message, as the metrics label it."""
    match error:
        case OversizeError():
            return PacketFault.OVERSIZE
        case ImpersonationError():
            return PacketFault.NAME
        case _:
            return PacketFault.MALFORMED
