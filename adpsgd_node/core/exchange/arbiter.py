"""Decide whether to accept an exchange, by identity, run, schema, readiness and limits (invariant 4)."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Open
from adpsgd_node.core.mismatch import protocols_differ, runs_differ
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash

HANDSHAKE_REASONS = frozenset({DeclineReason.RUN, DeclineReason.PROTOCOL, DeclineReason.SCHEMA, DeclineReason.IDENTITY})
"""Reasons that do not go away with time. Both sides log them once."""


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
