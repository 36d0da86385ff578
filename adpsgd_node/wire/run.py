"""Encode and decode the state of a run that all its nodes share. It is part of packets, joins and offers.

Peers of earlier versions do not send it, which decodes to `NOTHING_KNOWN`.
"""

from __future__ import annotations

from adpsgd_node.core.assignment.order_seed import MAX_ORDER_SEED
from adpsgd_node.core.best import MAX_BEST, Best, Choice, best_of
from adpsgd_node.core.run_state import NOTHING_KNOWN, Finish, LostProgress, NewestCheckpoint, RunState, Target
from adpsgd_node.errors import WireError
from adpsgd_node.wire import limits
from adpsgd_node.wire.rule import FINITE, NAME, TOTAL, Rule, at_most, form, many

DIGEST_LENGTH = 64
"""Length of a SHA-256 in hexadecimal digits."""


def _digest(digest: str, path: str) -> str:
    if digest and not (len(digest) == DIGEST_LENGTH and set(digest) <= set("0123456789abcdef")):
        raise WireError(f"{path}: {digest[:DIGEST_LENGTH]!r} is not a hexadecimal SHA-256")
    return digest


_REVISION = at_most(limits.MAX_REVISION)
_BEST = form(Best, score=FINITE, samples=TOTAL, node=NAME)
_CHOSEN: Rule[tuple[Best, ...]] = Rule(  # a choice has one evaluation or none
    lambda choice, path: (_BEST.read(choice.best, f"{path}.best"),) if choice.HasField("best") else (),
    lambda best: {"best": _BEST.write(best[0])} if best else {},
    inline=True,
)
_STATE = form(
    RunState,
    generation=_REVISION,
    begun_ms=TOTAL,
    target=form(Target, revision=_REVISION.at("target_revision"), samples=TOTAL.at("target_samples")).inlined(),
    dataset_size=TOTAL,
    order_seed=at_most(MAX_ORDER_SEED),
    finish=form(Finish, revision=_REVISION, samples=TOTAL, steps=TOTAL, extra=TOTAL, node=NAME, digest=Rule(_digest)),
    lost=form(
        LostProgress,
        revision=_REVISION.at("lost_revision"),
        samples=TOTAL.at("lost_samples"),
        steps=TOTAL.at("lost_steps"),
        extra=TOTAL.at("lost_extra"),
    ).inlined(),
    newest_checkpoint=form(
        NewestCheckpoint,
        samples=TOTAL.at("kept_samples"),
        steps=TOTAL.at("kept_steps"),
        node=NAME.or_empty().at("kept_by"),
    ).inlined(),
    choice=form(Choice, revision=_REVISION, best=_CHOSEN),
    best=many(_BEST, MAX_BEST).after_read(best_of),
    earlier_target=TOTAL,
    best_since=TOTAL,
    target_steps=TOTAL,
)
RUN = Rule(_STATE.read, lambda state: None if state == NOTHING_KNOWN else _STATE.write(state))
"""The state of a run. If nothing is known, the message omits the field."""
