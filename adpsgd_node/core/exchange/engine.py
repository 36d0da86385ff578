"""Track the exchanges of one node: which may start, what was applied, and how interrupted ones are reconciled.

    outbound   free --begin--> running --ended in order--> free
                                  '--broken--> unreconciled --answer, or the peer's memory is gone--> free
    inbound    Open --accepted--> journaled, chunk by chunk --Close--> over
                                  '--broken--> waits for `Reconcile`, or until the initiator is gone

`reason_to_decline` decides whether an inbound exchange is accepted, by identity, run, schema, readiness and limits
(invariant 4).

To reconcile an interrupted exchange, the initiator tells the responder which chunks it has applied, and the responder
undoes all others. The initiator repeats this call until it is answered: soon at first, then less often
(`UnreconciledExchange`). A responder that was declared dead may only be suspended, with what it applied still in its
memory. So the initiator gives it up only after an hour.

This module does no I/O; its owner does. The daemon runs it over network streams and the simulator in virtual time, so
simulated faults test the code that ships. After each call, ask `deadline` when to call `expire`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from adpsgd_node.core.exchange.frame import (
    Decline,
    DeclineReason,
    ExchangeEnd,
    Open,
    Outcome,
    Reconcile,
    Reconciled,
    ReconcileEnd,
    ReconcileOutcome,
    Role,
)
from adpsgd_node.core.exchange.journal import ExchangeKey, Journal
from adpsgd_node.core.joining.mismatch import protocols_differ, runs_differ
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash

Undo = TypeVar("Undo")

HANDSHAKE_REASONS = frozenset({DeclineReason.RUN, DeclineReason.PROTOCOL, DeclineReason.SCHEMA, DeclineReason.IDENTITY})
"""Reasons that do not go away with time. Both sides log them once."""

FIRST_TIMEOUT_S = 3.0
"""Timeout of the first `Reconcile`."""
LARGEST_TIMEOUT_S = 12.0
FIRST_RETRY_S = 0.1
LARGEST_RETRY_S = 5.0
DEAD_LIMIT_S = 3600.0
"""A peer that has been dead for longer is given up. Membership forgets it at about the same time."""
DEAD_RETRY_S = 1.0
"""How often to check whether a dead peer has come back."""


class ExchangeHost(ABC, Generic[Undo]):
    """What the engine needs from the node that it runs in. No call may block."""

    @abstractmethod
    def is_live(self, peer: NodeId) -> bool:
        """Return whether this boot of a member is alive according to membership."""

    @abstractmethod
    def revert(self, key: ExchangeKey, undo: Undo) -> None:
        """Undo the averaging of one chunk."""

    @abstractmethod
    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        """Record how a broken exchange was reconciled. role: this node's role in that exchange."""

    def chunks_applied(self, role: Role, key: ExchangeKey, chunks: int) -> None:
        """Record how many chunks of an exchange stay applied on this side, once that is certain."""


@dataclass(frozen=True, slots=True)
class AskReconciled:
    """Send `reconcile` to its responder and wait `timeout_s` for the answer; then call `answered` or `unanswered`."""

    reconcile: Reconcile
    timeout_s: float


class ExchangeEngine(Generic[Undo]):
    """The exchanges of one boot of a node."""

    def __init__(self, own: NodeId, run_id: RunId, host: ExchangeHost[Undo]) -> None:
        self.journal: Journal[Undo] = Journal()
        """What was applied here for initiators that have not acknowledged it yet."""
        self.inbound: dict[ExchangeKey, None] = {}
        """Running exchanges that peers started, in the order in which they were accepted."""
        self.outbound: dict[NodeId, int] = {}
        """Running exchanges that this node started: the exchange id by responder."""
        self.unreconciled: dict[NodeId, UnreconciledExchange] = {}
        """Broken exchanges that this node started. No new one may start with these peers yet."""
        self._own = own
        self._run_id = run_id
        self._host = host
        self._last_id = 0
        self._gone: set[NodeId] = set()
        """Responders that left or restarted while an exchange with them was running."""

    # Exchanges that this node starts

    def may_begin(self, peer: NodeId) -> bool:
        """Return whether the last exchange with this peer has ended and is reconciled."""
        return peer not in self.outbound and peer not in self.unreconciled

    def begin(self, peer: NodeId) -> int:
        """Start an exchange; return its id, which is larger than all earlier ones."""
        assert self.may_begin(peer), f"the last exchange with {peer} is not over"
        self._last_id += 1
        self.outbound[peer] = self._last_id
        return self._last_id

    def ended(self, peer: NodeId, ended: ExchangeEnd, now: float) -> None:
        """Record how an exchange that this node started has ended. A broken one has to be reconciled from now on."""
        exchange_id = self.outbound.pop(peer)
        if ended.applied:
            self._host.chunks_applied(Role.INITIATOR, ExchangeKey(self._own, exchange_id), ended.applied)
        peer_gone = peer in self._gone  # it left or restarted meanwhile: there is nobody to reconcile with
        self._gone.discard(peer)
        if ended.outcome is not Outcome.BROKEN:
            return
        if peer_gone:
            self._host.reconciled(Role.INITIATOR, peer, ReconcileEnd.ABANDONED)
            return
        reconcile = Reconcile(
            run_id=self._run_id,
            initiator=self._own,
            responder=peer,
            exchange_id=exchange_id,
            applied_through=ended.applied,
        )
        self.unreconciled[peer] = UnreconciledExchange(reconcile, now)

    def deadline(self) -> float | None:
        """Return when to call `expire`; None if nothing is due."""
        due = min((unreconciled.due for unreconciled in self.unreconciled.values()), default=math.inf)
        return None if due == math.inf else due

    def expire(self, now: float) -> tuple[AskReconciled, ...]:
        """Return the questions to send now to responders of broken exchanges; give up what cannot be reconciled."""
        asks = []
        for peer, unreconciled in list(self.unreconciled.items()):
            if unreconciled.due > now:
                continue
            if self._host.is_live(peer):
                asks.append(AskReconciled(unreconciled.reconcile, unreconciled.ask(now)))
            elif unreconciled.responder_dead(now):
                self._end_reconciling(peer, ReconcileEnd.ABANDONED)
        return tuple(asks)

    def answered(self, reconcile: Reconcile, outcome: ReconcileOutcome) -> ReconcileEnd | None:
        """Process a responder's answer. Returns how the exchange was reconciled, or None if that was done before."""
        if not self._awaits(reconcile):
            return None
        end = ReconcileEnd.of(outcome)
        self._end_reconciling(reconcile.responder, end)
        return end

    def unanswered(self, reconcile: Reconcile, now: float, *, timed_out: bool) -> None:
        """Schedule the next question, as no answer came. timed_out: whether the time ran out."""
        if self._awaits(reconcile):
            self.unreconciled[reconcile.responder].unanswered(now, timed_out=timed_out)

    # Exchanges that peers start

    def decide(
        self, open_: Open, terms: Terms, quarantine: str = "", judge: Callable[[Open], Decline | None] = lambda _: None
    ) -> Decline | None:
        """Return why to decline an exchange, or None to `accept` it. Makes room for it in the journal.

        quarantine: why exchanges with this initiator are paused; empty if they are not.
        judge: returns a further reason to decline an exchange that could begin.
        """
        if self.journal.full:  # first discard what a dead initiator left
            dead = next((peer for peer in self.journal.initiators() if not self._host.is_live(peer)), None)
            if dead is not None:
                self._give_up(dead)
        key = ExchangeKey(open_.initiator, open_.exchange_id)
        gave_up_earlier = self.journal.initiator_gave_up(key, self.inbound)
        decline = reason_to_decline(
            open_,
            terms,
            barred=self.journal.barred(key),
            unreconciled=self.journal.open_with(open_.initiator) and not gave_up_earlier,
            journal_full=self.journal.full and not gave_up_earlier,
            quarantine=quarantine,
        ) or judge(open_)
        if decline is None and gave_up_earlier:
            self._give_up(open_.initiator)
        elif decline is not None and decline.reason not in HANDSHAKE_REASONS:
            # its chunks may have come with it: if a copy of this `Open` arrives later, it must not be accepted
            self.journal.bar(key)
        return decline

    def accept(self, open_: Open) -> ExchangeKey:
        """Start to serve an exchange; return its key."""
        key = ExchangeKey(open_.initiator, open_.exchange_id)
        self.journal.open(key)
        self.inbound[key] = None
        return key

    def close(self, key: ExchangeKey, applied_through: int) -> None:
        """End an inbound exchange that closed in order: undo what the initiator has not applied."""
        recorded = self.journal.recorded(key)
        self._revert(key, recorded, self.journal.end(key, applied_through))

    def inbound_ended(self, key: ExchangeKey) -> None:
        """Record that an inbound exchange no longer runs. A broken one stays in the journal until `Reconcile` comes."""
        del self.inbound[key]
        if self.journal.is_open(key) and not self.journal.recorded(key):
            self.journal.end(key, 0)  # nothing was applied, so there is nothing to reconcile

    def reconcile(self, reconcile: Reconcile) -> Reconciled:
        """Answer an initiator's `Reconcile`: undo what the initiator did not apply, and bar the exchange."""
        if reconcile.run_id != self._run_id:
            return Reconciled(ReconcileOutcome.REFUSED, 0)
        if reconcile.responder != self._own:  # an earlier boot, whose memory is gone
            return Reconciled(ReconcileOutcome.REBOOTED, 0)
        key = ExchangeKey(reconcile.initiator, reconcile.exchange_id)
        recorded = self.journal.recorded(key)
        outcome, undo = self.journal.reconcile(key, reconcile.applied_through)
        self._revert(key, recorded, undo)
        return Reconciled(outcome, len(undo))

    # Peers that leave or restart, and a replaced model

    def peer_over(self, peer: NodeId) -> None:
        """Forget a boot that has left or restarted. Its memory is gone, so nothing can be reconciled with it.

        Do not call this for a member that is only declared dead. It may be frozen, and is reconciled with when it
        returns.
        """
        if peer in self.outbound:
            self._gone.add(peer)  # `ended` will be called for the running exchange
        for _ in range(self._forget(peer)):
            self._host.reconciled(Role.RESPONDER, peer, ReconcileEnd.ABANDONED)
        if peer in self.unreconciled:
            self._end_reconciling(peer, ReconcileEnd.ABANDONED)

    def model_replaced(self) -> None:
        """Forget what initiators have not reconciled: it was applied to the earlier model, which is gone."""
        for initiator in self.journal.initiators():
            self.journal.forget(initiator, ReconcileOutcome.REBOOTED)
            self._host.reconciled(Role.RESPONDER, initiator, ReconcileEnd.ABANDONED)

    def has_unreconciled_live_peer(self) -> bool:
        """Return whether an exchange, in either role, is unreconciled with a peer that is alive."""
        return any(map(self._host.is_live, (*self.unreconciled, *self.journal.initiators())))

    def _awaits(self, reconcile: Reconcile) -> bool:
        """Return whether this exchange is still to be reconciled: an answer may come after it was given up."""
        unreconciled = self.unreconciled.get(reconcile.responder)
        return unreconciled is not None and unreconciled.reconcile is reconcile

    def _end_reconciling(self, peer: NodeId, end: ReconcileEnd) -> None:
        """End the reconciliation of an exchange that this node started, so that a new one with this peer may begin."""
        del self.unreconciled[peer]
        self._host.reconciled(Role.INITIATOR, peer, end)

    def _give_up(self, initiator: NodeId) -> None:
        """Stop waiting for this initiator's `Reconcile`. What was applied here stays, even if only on this side."""
        self._forget(initiator)
        self._host.reconciled(Role.RESPONDER, initiator, ReconcileEnd.EVICTED)

    def _forget(self, initiator: NodeId) -> int:
        """Drop an initiator's exchanges from the journal: what was applied here stays. Returns how many there were."""
        for key in self.journal.keys_of(initiator):
            if recorded := self.journal.recorded(key):
                self._host.chunks_applied(Role.RESPONDER, key, recorded)
        return self.journal.forget(initiator)

    def _revert(self, key: ExchangeKey, recorded: int, undo: list[tuple[int, Undo]]) -> None:
        """Undo these chunks of an inbound exchange. recorded: how many were applied; the others stay applied."""
        for _, item in undo:
            self._host.revert(key, item)
        if recorded > len(undo):
            self._host.chunks_applied(Role.RESPONDER, key, recorded - len(undo))


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """What this node requires of an exchange, and how busy it is."""

    self_id: NodeId
    run_id: RunId
    schema: SchemaHash | None
    """None until the trainer has announced its model."""
    chunk_bytes: int
    chunk_count: int
    ready: bool
    poisoned: bool
    stopping: bool
    inbound: int
    max_inbound: int
    paused: bool = False
    """Whether the parameters must not change now, because they are being copied."""


def reason_to_decline(
    open_: Open, terms: Terms, *, barred: bool, unreconciled: bool, journal_full: bool, quarantine: str = ""
) -> Decline | None:
    """Return why to decline `open_`, or None to accept it.

    barred: this exchange id has ended already. unreconciled: an earlier exchange with the same boot of the initiator
    has not ended. quarantine: why exchanges with this initiator are paused; empty if they are not.
    """
    decline = _handshake_decline(open_, terms)
    if decline is None and quarantine:
        return Decline(DeclineReason.QUARANTINED, quarantine)
    return decline or _state_decline(open_, terms, barred=barred, unreconciled=unreconciled, full=journal_full)


def _handshake_decline(open_: Open, terms: Terms) -> Decline | None:
    """Return why these two nodes cannot exchange at all; None if they can."""
    own, peer = terms.self_id.name, open_.initiator.name
    if open_.protocol != PROTOCOL_VERSION:
        return Decline(DeclineReason.PROTOCOL, protocols_differ(own, peer, open_.protocol))
    if open_.run_id != terms.run_id:
        return Decline(DeclineReason.RUN, runs_differ(own, terms.run_id, peer, open_.run_id))
    if open_.responder != terms.self_id:
        what = "was restarted" if open_.responder.name == own else f"now has the address of {open_.responder.name}"
        return Decline(DeclineReason.IDENTITY, f"no action needed: {own} {what}, which {peer} will notice by itself")
    if peer == own:
        return Decline(DeclineReason.IDENTITY, f"two nodes are named {own}: start one of them with another --name")
    if terms.schema is None:
        return Decline(DeclineReason.NOT_READY, f"the training script of {own} has not joined the run yet")
    if open_.schema != terms.schema:
        ours, theirs = terms.schema.hex()[:12], open_.schema.hex()[:12]
        detail = (
            f"{own} and {peer} train models with different parameters: start both nodes with the same script "
            f"(checksums of the parameter lists: {ours} and {theirs})"
        )
        return Decline(DeclineReason.SCHEMA, detail)
    if (open_.chunk_bytes, open_.chunk_count) != (terms.chunk_bytes, terms.chunk_count):
        detail = (
            f"{own} has --chunk-bytes {terms.chunk_bytes}, {peer} has --chunk-bytes {open_.chunk_bytes}: start all "
            "nodes with the same --chunk-bytes"
        )
        return Decline(DeclineReason.SCHEMA, detail)
    return None


def _state_decline(open_: Open, terms: Terms, *, barred: bool, unreconciled: bool, full: bool) -> Decline | None:
    """Return why this node cannot exchange for now; None if it can. The arguments are those of `reason_to_decline`."""
    if barred:
        return Decline(DeclineReason.SETTLED, f"exchange {open_.exchange_id} has ended already")
    if terms.stopping:
        return Decline(DeclineReason.STOPPING, f"{terms.self_id.name} is leaving the run")
    if terms.poisoned:
        return Decline(DeclineReason.POISONED, f"the loss or parameters of {terms.self_id.name} are NaN or infinite")
    if not terms.ready:
        return Decline(DeclineReason.NOT_READY, f"{terms.self_id.name} has not received the model yet")
    if unreconciled:
        return Decline(DeclineReason.BUSY, f"{terms.self_id.name} is still cleaning up after an interrupted exchange")
    if terms.paused:
        return Decline(
            DeclineReason.BUSY, f"{terms.self_id.name} is copying or exporting the model; exchanges resume afterwards"
        )
    if full or terms.inbound >= terms.max_inbound:
        return Decline(DeclineReason.BUSY, f"{terms.self_id.name} is busy with {terms.inbound} other exchanges")
    return None


class UnreconciledExchange:
    """A broken exchange that its initiator has to reconcile with the responder, from `now` on."""

    def __init__(self, reconcile: Reconcile, now: float) -> None:
        self.reconcile = reconcile
        self.due = now
        """When to check this exchange next; infinite while the responder is being asked."""
        self._timeout_s = FIRST_TIMEOUT_S
        self._pause_s = FIRST_RETRY_S
        self._seen_at = now

    def ask(self, now: float) -> float:
        """Record that the responder is alive and asked now; return how long to wait for its answer."""
        self.due, self._seen_at = math.inf, now
        return self._timeout_s

    def unanswered(self, now: float, *, timed_out: bool) -> None:
        """Schedule the next question. timed_out: the time ran out, so a slow responder gets twice as much."""
        if timed_out:
            self._timeout_s = min(LARGEST_TIMEOUT_S, 2 * self._timeout_s)
        self.due, self._pause_s = now + self._pause_s, min(LARGEST_RETRY_S, 2 * self._pause_s)

    def responder_dead(self, now: float) -> bool:
        """Record that the responder is dead according to membership; return whether to give it up."""
        self._timeout_s = FIRST_TIMEOUT_S  # the missing answers may have come from its death, not from slowness
        self.due = now + DEAD_RETRY_S
        return now - self._seen_at > DEAD_LIMIT_S
