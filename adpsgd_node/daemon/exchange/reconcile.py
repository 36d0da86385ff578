"""Reconcile interrupted exchanges: ask their responders, when the engine says so, what they applied (invariant 2)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from adpsgd_node.core.exchange.engine import AskReconciled, ExchangeEngine
from adpsgd_node.core.exchange.outcome import ReconcileEnd
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.errors import DeadlineError, TransportError, WireError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.framing import decode_reconciled, encode_reconcile


class Reconciler:
    """The calls and timers that reconcile one node's interrupted exchanges."""

    def __init__(
        self,
        engine: ExchangeEngine[Any],
        transport: Transport,
        address_of: Callable[[NodeId], Address | None],
        tasks: Tasks,
    ) -> None:
        self._engine = engine
        self._transport = transport
        self._address_of = address_of
        self._tasks = tasks
        self._timer: asyncio.TimerHandle | None = None
        self._log = EventLog("exchange")

    def set_timer(self) -> None:
        """Set the timer to the engine's next deadline. Call this after each change that may move the deadline."""
        if self._timer is not None:
            self._timer.cancel()
        due = self._engine.deadline()
        self._timer = None if due is None else asyncio.get_running_loop().call_at(due, self._expire)

    def _expire(self) -> None:
        """Ask the responders that the engine names, and set the timer again."""
        for ask in self._engine.expire(asyncio.get_running_loop().time()):
            reconcile = ask.reconcile
            name = f"reconcile exchange {reconcile.exchange_id} with {reconcile.responder}"
            self._tasks.start(name, self._ask(ask))
        self.set_timer()

    async def _ask(self, ask: AskReconciled) -> None:
        """Ask a responder what it applied of an interrupted exchange, and pass its answer, or that none came, to the
        engine.
        """
        reconcile, address = ask.reconcile, self._address_of(ask.reconcile.responder)
        name = reconcile.responder.name
        now = asyncio.get_running_loop().time
        try:
            if address is None:
                raise TransportError(f"{name} does not run any more")
            answer = await self._transport.call(
                address, Method.SETTLE, encode_reconcile(reconcile), timeout_s=ask.timeout_s
            )
            outcome = decode_reconciled(answer).outcome
        except (TransportError, WireError) as error:
            if isinstance(error, WireError):
                self._log.warning(
                    f"could not read an answer of {name}; this node asks again, and training goes on. "
                    "If this message repeats, install the same version of adpsgd-node on both nodes",
                    peer=reconcile.responder,
                    error=error,
                )
            self._engine.unanswered(reconcile, now(), timed_out=isinstance(error, DeadlineError))
            self.set_timer()
            return
        if self._engine.answered(reconcile, outcome) is ReconcileEnd.EVICTED:
            self._log.warning(
                f"no action needed: averaging the model with {name} was interrupted, which may have "
                "changed the models of both nodes slightly; both models can still be used, and training goes on",
                peer=reconcile.responder,
                exchange=reconcile.exchange_id,
                applied_here=reconcile.applied_through,
            )
