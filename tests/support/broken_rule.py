"""Break single rules of the exchange protocol, to check that the tests of daemon and simulator notice each one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.core.exchange.chunk_check import TOO_FAR
from adpsgd_node.core.exchange.engine import ExchangeEngine, UnreconciledExchange
from adpsgd_node.core.exchange.frame import Chunk, Decline, DeclineReason, ExchangeEnd, Open, Reconcile, Reconciled
from adpsgd_node.core.exchange.initiator import Initiator
from adpsgd_node.core.exchange.journal import ExchangeKey, Journal
from adpsgd_node.ids import NodeId

__all__ = ["BROKEN_RULES", "BreakRule"]

BreakRule = Callable[[pytest.MonkeyPatch], None]


def records_nothing(patch: pytest.MonkeyPatch) -> None:
    """Chunks are merged without a journal entry."""
    patch.setattr(Journal, "record", lambda *_: None)


def reverts_nothing_on_reconcile(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExchangeEngine, "_revert", lambda *_: None)


def reverts_everything_on_reconcile(patch: pytest.MonkeyPatch) -> None:
    """The responder also reverts chunks that the initiator has applied."""
    reconcile = ExchangeEngine.reconcile

    def all_of_it(engine: ExchangeEngine[Any], frame: Reconcile) -> Reconciled:
        return reconcile(engine, replace(frame, applied_through=0))

    patch.setattr(ExchangeEngine, "reconcile", all_of_it)


def averages_with_another_snapshot(patch: pytest.MonkeyPatch) -> None:
    """The initiator computes its change from the chunk before, not from the one that it sent."""
    sent = Initiator.remember_sent

    def shifted(initiator: Initiator[Any], index: int, snapshot: object) -> None:
        sent(initiator, index, initiator._sent.get(index - 1, snapshot))

    patch.setattr(Initiator, "remember_sent", shifted)


def ignores_the_clip(patch: pytest.MonkeyPatch) -> None:
    """The initiator applies half of the difference, although the responder applied less."""
    applied = Initiator._answered

    def whole(initiator: Initiator[Any], chunk: Chunk) -> Any:
        return applied(initiator, replace(chunk, scale=1.0))

    patch.setattr(Initiator, "_answered", whole)


def takes_a_part_for_the_beginning(patch: pytest.MonkeyPatch) -> None:
    """The initiator changes the first chunks of the model, not those that were exchanged."""
    apply = Initiator.__init__

    def from_the_first(initiator: Initiator[Any], open_: Open, *arguments: Any, **more: Any) -> None:
        apply(initiator, replace(open_, first=0), *arguments, **more)

    patch.setattr(Initiator, "__init__", from_the_first)


def moves_what_codes_missed(patch: pytest.MonkeyPatch) -> None:
    """The initiator changes a chunk that the responder could not decode."""
    applied = Initiator._answered

    def all_the_same(initiator: Initiator[Any], chunk: Chunk) -> Any:
        return applied(initiator, replace(chunk, scale=1.0) if chunk.scale == TOO_FAR else chunk)

    patch.setattr(Initiator, "_answered", all_the_same)


def bars_nothing(patch: pytest.MonkeyPatch) -> None:
    """An exchange that has ended may start again."""
    patch.setattr(Journal, "barred", lambda *_: False)


def goes_on_after_its_reconcile(patch: pytest.MonkeyPatch) -> None:
    """Chunks that arrive after the exchange was reconciled are merged."""
    reconcile = ExchangeEngine.reconcile

    def reopened(engine: ExchangeEngine[Any], frame: Reconcile) -> Reconciled:
        reconciled = reconcile(engine, frame)
        key = ExchangeKey(frame.initiator, frame.exchange_id)
        if key in engine.inbound and not engine.journal.is_open(key):
            engine.journal._barred.pop(key.initiator)
            engine.journal.open(key)
        return reconciled

    patch.setattr(ExchangeEngine, "reconcile", reopened)


def forgets_who_seems_dead(patch: pytest.MonkeyPatch) -> None:
    """Broken exchanges with a member that seems dead are given up, although it may only be frozen."""
    patch.setattr(UnreconciledExchange, "responder_dead", lambda *_: True)


def never_reconciles(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExchangeEngine, "deadline", lambda _: None)


def claims_one_chunk_more(patch: pytest.MonkeyPatch) -> None:
    """The initiator reports one chunk more than it has applied."""
    ended = ExchangeEngine.ended

    def boastful(engine: ExchangeEngine[Any], peer: NodeId, how: ExchangeEnd, now: float) -> None:
        ended(engine, peer, replace(how, applied=how.applied + 1), now)

    patch.setattr(ExchangeEngine, "ended", boastful)


def keeps_what_is_closed_too_early(patch: pytest.MonkeyPatch) -> None:
    """The responder keeps chunks that the initiator has not applied when an exchange ends in good order."""
    close = ExchangeEngine.close
    patch.setattr(ExchangeEngine, "close", lambda engine, key, _: close(engine, key, 1 << 30))


def begins_before_it_has_reconciled(patch: pytest.MonkeyPatch) -> None:
    """The next exchange with a peer starts before the last one is reconciled."""
    patch.setattr(ExchangeEngine, "may_begin", lambda engine, peer: peer not in engine.outbound)


def declines_all(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExchangeEngine, "decide", lambda *_: Decline(DeclineReason.NOT_READY))


BROKEN_RULES: tuple[BreakRule, ...] = (
    records_nothing,
    reverts_nothing_on_reconcile,
    reverts_everything_on_reconcile,
    averages_with_another_snapshot,
    ignores_the_clip,
    takes_a_part_for_the_beginning,
    moves_what_codes_missed,
    bars_nothing,
    goes_on_after_its_reconcile,
    forgets_who_seems_dead,
    never_reconciles,
    claims_one_chunk_more,
    keeps_what_is_closed_too_early,
    begins_before_it_has_reconciled,
    declines_all,
)
