"""What one member says of another is believed as far as it can know it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.roster import MAX_LEAP, credible
from adpsgd_node.ids import Address, NodeId

KNOWN = Member(NodeId("b", 7), Address("b:1"), 5, MemberState.ALIVE, Phase.TRAINING)


def life(boot: int) -> Member:
    return replace(KNOWN, id=NodeId("b", boot))


@pytest.mark.parametrize(
    "claim",
    [
        replace(KNOWN, incarnation=6, phase=Phase.SETTLING),
        replace(KNOWN, state=MemberState.SUSPECT, suspected_by="c"),
        replace(KNOWN, state=MemberState.DEAD),
        replace(KNOWN, incarnation=5 + MAX_LEAP),
        life(8),
    ],
)
def test_news_are_taken_as_they_come(claim: Member) -> None:
    assert credible(claim, KNOWN) is claim


def test_incarnation_that_nobody_can_have_reached_is_not_believed() -> None:
    assert credible(replace(KNOWN, incarnation=6 + MAX_LEAP), KNOWN) is None
    assert credible(replace(KNOWN, incarnation=1 + MAX_LEAP), None) is None
    assert credible(replace(life(8), incarnation=1 + MAX_LEAP), KNOWN) is None


@pytest.mark.parametrize("state", [MemberState.DEAD, MemberState.LEFT])
def test_grave_of_a_life_that_nobody_saw_only_casts_suspicion_on_the_one_that_lives(state: MemberState) -> None:
    assert credible(replace(life(8), state=state), KNOWN) == replace(KNOWN, state=MemberState.SUSPECT)
    dead = replace(KNOWN, state=MemberState.DEAD)
    assert credible(replace(life(8), state=state), dead) == replace(life(8), state=state)
    assert credible(replace(life(8), state=state), None) == replace(life(8), state=state)
