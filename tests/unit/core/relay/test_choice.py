from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.relay import (
    PAUSE_S,
    RelayChoice,
    call_address,
    callee_of,
    callees,
    lacks_callable_holders,
    next_relay,
)
from adpsgd_node.ids import Address, NodeId


def member(name: str, *, outbound_only: bool = False, relays: bool = True) -> Member:
    return Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.IDLE, outbound_only, relays=relays)


HIDDEN = [member(name, outbound_only=True) for name in ("a", "b")]
DIALABLE = [member(name) for name in ("r", "s", "t", "u", "v")]


def test_only_an_address_behind_a_relay_names_a_callee() -> None:
    assert callee_of(call_address(HIDDEN[0])) == "a"
    assert call_address(DIALABLE[0]) == "r:1"
    assert callee_of(Address("r:1")) == ""


def test_callees_need_a_relay_and_no_earlier_release() -> None:
    old = replace(HIDDEN[1], relays=False)
    assert callees([*HIDDEN, DIALABLE[0]]) == {"a", "b"}
    assert callees([HIDDEN[0], old, DIALABLE[0]]) == {"a"}
    for useless in ([], [replace(DIALABLE[0], relays=False)], [replace(DIALABLE[0], phase=Phase.DRAINING)]):
        assert callees([*HIDDEN, *useless]) == frozenset()


def test_all_nodes_choose_the_same_relays() -> None:
    live = [*HIDDEN, *DIALABLE]
    names = [each.name for each in RelayChoice().relays("a", live, 0.0)]
    assert len(names) == 3
    assert names == [each.name for each in RelayChoice().relays("a", reversed(live), 9.0)]


def test_relay_that_failed_is_left_out_for_a_while() -> None:
    choice = RelayChoice()
    first, second, third = choice.relays("a", DIALABLE, 0.0)
    choice.failed(first.name, 0.0)
    assert choice.relays("a", DIALABLE, 1.0)[:2] == [second, third]
    assert choice.relays("a", DIALABLE, PAUSE_S)[0] == first


def test_relays_that_leave_come_last() -> None:
    leaving = replace(RelayChoice().relays("a", DIALABLE, 0.0)[0], phase=Phase.DRAINING)
    relays = RelayChoice().relays("a", [leaving if each.id == leaving.id else each for each in DIALABLE], 0.0)
    assert relays[-1] == leaving
    assert len(relays) == 4
    assert RelayChoice().relays("a", [leaving], 0.0) == [leaving]


def test_a_node_waits_at_the_best_relay_and_at_leaving_ones_in_turn() -> None:
    leaving = [replace(each, phase=Phase.DRAINING) for each in DIALABLE[:3]]
    first, second, third = leaving
    assert next_relay([], first) is None
    assert next_relay(leaving, None) == first
    assert next_relay(leaving, first) == second
    assert next_relay(leaving, third) == first
    assert next_relay([second, third], first) == second
    assert next_relay([DIALABLE[3], *leaving], DIALABLE[3]) == DIALABLE[3]


def test_with_two_callable_holders_each_has_another() -> None:
    training = [replace(each, phase=Phase.TRAINING) for each in (*HIDDEN, *DIALABLE[:2])]
    assert not lacks_callable_holders(training)
    assert lacks_callable_holders(training[:3])
    assert lacks_callable_holders([*training[:3], replace(training[3], phase=Phase.DRAINING)])
