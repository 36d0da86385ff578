from __future__ import annotations

from adpsgd_node.core.relay import ANSWER_S, MAX_CALLS, MAX_WAITING, WAIT_S, Switchboard

TICKET = b"ticket of a call"


def waiting(*names: str) -> tuple[Switchboard, dict[str, int]]:
    board = Switchboard()
    numbers = {name: board.wait(name, 0.0) for name in names}
    return board, {name: number for name, number in numbers.items() if number is not None}


def test_callee_gets_the_ticket_and_both_may_join_once() -> None:
    board, number = waiting("b")
    assert not board.has_answer("b", number["b"])
    assert board.call("a", "b", TICKET, 1.0) == ""
    assert board.has_answer("b", number["b"])
    assert board.answer("b", number["b"], 1.0) == TICKET
    assert [board.join(TICKET, name, 2.0) for name in ("a", "a", "b", "b")] == [True, False, True, False]


def test_third_party_cannot_join_and_does_no_harm() -> None:
    board, _ = waiting("b")
    board.call("a", "b", TICKET, 0.0)
    assert not board.join(TICKET, "c", 0.0)
    assert not board.join(b"a ticket of none", "a", 0.0)
    assert board.join(TICKET, "a", 0.0)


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


def test_limits() -> None:
    board, numbers = waiting(*(f"n{i}" for i in range(MAX_WAITING + 1)))
    assert len(numbers) == MAX_WAITING
    assert board.wait("n0", 0.0) is not None, "it waits already"
    refusals = [board.call("a", "n1", bytes([i]), 0.0) for i in range(MAX_CALLS + 1)]
    assert [bool(refusal) for refusal in refusals] == [False] * MAX_CALLS + [True]
