"""Which relays a node that nobody can dial waits at, and how a relay puts a call through to it."""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.relay import (
    ANSWER_S,
    MAX_CALLS,
    MAX_WAITING,
    PAUSE_S,
    WAIT_S,
    RelayChoice,
    Switchboard,
    call_address,
    callee_of,
    callees,
    lacks_callable_holders,
    next_relay,
)
from adpsgd_node.ids import Address, NodeId

TICKET = b"ticket of a call"


def member(name: str, *, outbound_only: bool = False) -> Member:
    return Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.IDLE, outbound_only)


HIDDEN = [member(name, outbound_only=True) for name in ("a", "b")]
DIALABLE = [member(name) for name in ("r", "s", "t", "u", "v")]


def test_only_an_address_behind_a_relay_names_a_callee() -> None:
    assert callee_of(call_address(HIDDEN[0])) == "a"
    assert call_address(DIALABLE[0]) == "r:1"
    assert callee_of(Address("r:1")) == ""


def test_callees_need_a_relay() -> None:
    assert callees([*HIDDEN, DIALABLE[0]]) == {"a", "b"}
    for useless in ([], [replace(DIALABLE[0], phase=Phase.DRAINING)]):
        assert callees([*HIDDEN, *useless]) == frozenset()


def test_all_nodes_choose_the_same_three_relays_and_leave_out_one_that_failed_for_a_while() -> None:
    choice, live = RelayChoice(), [*HIDDEN, *DIALABLE]
    first, second, third = choice.relays("a", live, 0.0)
    assert RelayChoice().relays("a", reversed(live), 9.0) == [first, second, third]
    choice.failed(first.name, 0.0)
    assert choice.relays("a", live, 1.0)[:2] == [second, third]
    assert choice.relays("a", live, PAUSE_S)[0] == first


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


def waiting(*names: str) -> tuple[Switchboard, dict[str, int]]:
    board = Switchboard()
    numbers = {name: board.wait(name, 0.0) for name in names}
    return board, {name: number for name, number in numbers.items() if number is not None}


def test_callee_gets_the_ticket_and_both_may_join_once_but_nobody_else() -> None:
    board, number = waiting("b")
    assert not board.has_answer("b", number["b"])
    assert board.call("a", "b", TICKET, 1.0) == ""
    assert board.has_answer("b", number["b"])
    assert board.answer("b", number["b"], 1.0) == TICKET
    assert not board.join(b"a ticket of none", "a", 2.0)
    assert [board.join(TICKET, name, 2.0) for name in "caabb"] == [False, True, False, True, False]


def test_node_that_does_not_wait_cannot_be_called() -> None:
    board, _ = waiting("b")
    assert "c does not wait" in board.call("a", "c", TICKET, 0.0)
    assert "b does not wait" in board.call("a", "b", TICKET, WAIT_S + ANSWER_S)


def test_node_can_be_called_between_two_waits_and_is_told_at_the_next_one() -> None:
    board, number = waiting("b")
    assert board.answer("b", number["b"], WAIT_S) == b""
    assert board.call("a", "b", TICKET, WAIT_S + 1.0) == ""
    again = board.wait("b", WAIT_S + 2.0)
    assert again is not None
    assert board.answer("b", again, WAIT_S + 2.0) == TICKET


def test_restarted_node_takes_the_place_of_its_earlier_wait() -> None:
    board, number = waiting("b")
    later = board.wait("b", 1.0)
    assert later is not None
    board.call("a", "b", TICKET, 1.0)
    assert board.has_answer("b", number["b"])
    assert board.answer("b", number["b"], 1.0) == b"", "its connection is lost"
    assert board.answer("b", later, 1.0) == TICKET


def test_ticket_expires_unless_both_have_joined() -> None:
    board, _ = waiting("b")
    board.call("a", "b", TICKET, 0.0)
    assert board.join(TICKET, "a", 1.0)
    assert not board.join(TICKET, "b", ANSWER_S)

    board.call("a", "b", TICKET, ANSWER_S)
    assert board.join(TICKET, "a", ANSWER_S)
    assert board.join(TICKET, "b", ANSWER_S)
    board.wait("b", 1000.0)
    assert [board.call("a", "b", bytes([i]), 1000.0) for i in range(MAX_CALLS)][-1], "the running call counts"


def test_callee_that_never_came_counts_as_waiting_no_more() -> None:
    board, _ = waiting("b")
    board.call("a", "b", TICKET, 0.0)
    board.join(TICKET, "a", 0.0)
    board.end(TICKET)
    assert board.call("a", "b", TICKET, 0.0)


def test_callee_that_waits_anew_still_does_after_a_call_that_it_did_not_answer() -> None:
    board, numbers = waiting("b")
    board.call("a", "b", TICKET, 0.0)
    assert board.answer("b", numbers["b"], 0.0) == TICKET
    board.wait("b", 0.0)
    board.end(TICKET)
    assert not board.call("a", "b", TICKET, 0.0)


def test_waiting_nodes_and_calls_are_bounded() -> None:
    board, numbers = waiting(*(f"n{i}" for i in range(MAX_WAITING + 1)))
    assert len(numbers) == MAX_WAITING
    assert board.wait("n0", 0.0) is not None, "it waits already"
    refusals = [board.call("a", "n1", bytes([i]), 0.0) for i in range(MAX_CALLS + 1)]
    assert [bool(refusal) for refusal in refusals] == [False] * MAX_CALLS + [True]
