"""One node's part of the assignment, called with numbers for time."""

from __future__ import annotations

import random
from typing import Any

import pytest

from adpsgd_node.core.assignment import (
    Answer,
    Answered,
    Ask,
    Asked,
    Assignment,
    AssignmentProtocol,
    Founded,
    Gossip,
    Heard,
    Lapse,
    Leaving,
    LimitChanged,
    MembersChanged,
    Ranges,
    Reservation,
    SendAnswer,
    SendAsk,
)
from adpsgd_node.core.assignment.message import MAX_RANGES
from adpsgd_node.core.assignment.protocol import Effect, Event
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")
SIZE = 1000


def node(who: NodeId = A, *events: Event) -> AssignmentProtocol:
    """Return a node that lists a, b and c."""
    protocol = AssignmentProtocol(who, SIZE, batch=10, rng=random.Random(1))
    for event in (MembersChanged(frozenset({A, B, C})), LimitChanged(2 * SIZE), *events):
        protocol.handle(event, 0.0)
    return protocol


def ask(number: int = 1, *, who: NodeId = B, reservation: int = 1) -> Asked:
    return Asked(Ask(number, Reservation(node=who, number=reservation, batch=10, asks=number, waiting=(number,))))


def given(effects: tuple[Effect, ...]) -> Ranges:
    [effect] = effects
    assert isinstance(effect, SendAnswer)
    return effect.answer.ranges


def asked(effects: tuple[Effect, ...]) -> SendAsk:
    [effect] = effects
    assert isinstance(effect, SendAsk)
    return effect


def holding(who: NodeId, start: int, stop: int, number: int = 1) -> Reservation:
    return Reservation(node=who, number=number, held=Ranges(((start, stop),)), load=stop - start, batch=10)


def heard(*reservations: Reservation, assignment: Assignment | None = None) -> Heard:
    return Heard(Gossip(assignment or Assignment(1, A, 1, SIZE), reservations))


def test_an_asker_gets_the_end_of_the_first_pass_once_and_it_is_mentioned_until_the_asker_has_it() -> None:
    founder = node(A, Founded())
    assert (str(founder.held), bool(node(B).held)) == ("0-1000", False)

    for number in (1, 2):  # the ask is repeated
        assert str(given(founder.handle(ask(reservation=number), 0.0))) == "500-1000"
        assert (str(founder.held), str(founder.gossip(0.0).reservations[0].kept)) == ("0-500", "500-1000")
    founder.handle(heard(Reservation(node=B, number=3, asks=1)), 0.0)
    assert not founder.gossip(0.0).reservations[0].kept


def test_who_would_finish_last_is_asked_repeatedly_then_another_and_a_late_answer_counts_once() -> None:
    protocol = node(B, heard(holding(A, 0, 300), holding(C, 300, 1000)))
    asks = [asked(protocol.expire(float(second))) for second in range(4)]
    assert [(sent.to, sent.ask.number) for sent in asks] == [(C, 1), (C, 1), (C, 1), (A, 2)]

    answer = Answered(Answer(1, Ranges(((650, 1000),)), holding(C, 300, 650, 2)))
    protocol.handle(answer, 4.0)
    assert str(protocol.draw(1000, 4.0)) == "650-1000"
    protocol.handle(answer, 5.0)
    assert not protocol.held


def test_a_node_that_rests_goes_on_asking_for_what_may_be_on_the_way() -> None:
    protocol = node(B, heard(holding(C, 0, 1000)))
    protocol.expire(0.0)
    protocol.resting = True

    asks = [(second, sent.to, sent.ask.number) for second in range(1, 8) for sent in protocol.expire(float(second))]

    assert asks == [(1, C, 1), (2, C, 1), (6, C, 1), (7, C, 1)]


def test_an_assigner_that_slept_through_a_stop_of_all_others_does_not_reassign() -> None:
    protocol = node(A, Founded(700), heard(assignment=Assignment(3, C, 9, SIZE)))

    assert protocol.assignment.assigner == A


def test_samples_that_another_node_has_trained_are_not_drawn() -> None:
    protocol = node(A, Founded(), heard(Reservation(node=B, number=1, trained=Ranges(((0, 100),)))))

    assert str(protocol.held) == "100-1000"


def test_the_next_pass_is_opened_before_the_last_one_ends() -> None:
    protocol = node(A, Founded())
    for second in range(90):
        protocol.draw(10, float(second))
        protocol.trained(10, second + 1.0)
        protocol.expire(second + 1.0)

    assert str(protocol.held) == "900-2000"
    assert protocol.assignment.opened == 2000


def test_the_run_is_finished_when_all_samples_are_trained() -> None:
    protocol = node(A, LimitChanged(400), Founded())
    assert str(protocol.draw(1000, 0.0)) == "0-400"
    protocol.expire(1.0)
    assert not protocol.finished
    protocol.trained(400, 2.0)
    protocol.expire(2.0)

    assert protocol.finished


def test_a_node_that_leaves_gives_its_rest_to_the_assigner() -> None:
    leaver, assigner = node(B, heard(holding(A, 0, 1))), node(A, LimitChanged(0), Founded())
    number = asked(leaver.expire(0.0)).ask.number
    leaver.handle(Answered(Answer(number, Ranges(((500, 600),)), holding(A, 0, 1, 2))), 0.0)
    leaver.draw(10, 0.0)

    [effect] = leaver.handle(Leaving(), 1.0)

    assert effect.to == A
    for _ in range(2):  # it is heard again from others
        assigner.handle(Heard(effect.gossip), 1.0)
        assert str(assigner.gossip(1.0).reservations[0].held) == "500-600"


@pytest.mark.parametrize(("before", "to"), [([], B), ([heard(Reservation(node=B, number=9, heir=A))], C)])
def test_an_assigner_that_leaves_names_the_first_node_that_has_not_left(before: list[Event], to: NodeId) -> None:
    [effect] = node(A, Founded(), *before).handle(Leaving(), 1.0)
    heir = node(to, Heard(effect.gossip))

    assert (effect.to, heir.assignment.assigner, str(heir.held)) == (to, to, "0-1000")


def test_a_node_whose_samples_were_reassigned_drops_them_once() -> None:
    protocol = node(B, heard(holding(A, 0, 1000)))
    number = asked(protocol.expire(0.0)).ask.number
    protocol.handle(Answered(Answer(number, Ranges(((500, 1000),)), holding(A, 0, 500, 2))), 0.0)
    lapsed = Assignment(1, A, 2, SIZE, 0, (Lapse(B, 1),))

    protocol.handle(heard(assignment=lapsed), 30.0)
    assert not protocol.held
    number = asked(protocol.expire(31.0)).ask.number
    protocol.handle(Answered(Answer(number, Ranges(((700, 800),)), holding(A, 0, 500, 3))), 31.0)
    protocol.handle(heard(assignment=Assignment(1, A, 3, SIZE, 0, (Lapse(B, 1),))), 32.0)

    assert str(protocol.held) == "700-800"


def test_samples_of_a_dead_node_are_reassigned_after_late_reservations_have_come() -> None:
    assigner = node(A, Founded())
    assigner.handle(ask(), 0.0)
    assigner.handle(
        heard(Reservation(node=B, number=2, asks=1, held=Ranges(((600, 1000),)), trained=Ranges(((500, 600),)))), 1.0
    )
    assigner.handle(MembersChanged(frozenset({A, C})), 10.0)

    held = []
    for second in range(10, 30):
        assigner.expire(float(second))
        held.append(str(assigner.held))

    assert held[7] == "0-500"
    assert held[-1] == "0-500 600-1000"
    assert assigner.assignment.lapses == (Lapse(B, 2),)


def test_the_first_of_those_left_takes_over_from_a_dead_assigner() -> None:
    first, second = (node(who, LimitChanged(SIZE), heard(holding(A, 0, 1000))) for who in (B, C))
    for protocol in (first, second):
        protocol.handle(MembersChanged(frozenset({B, C})), 10.0)
        for now in range(10, 40):
            protocol.expire(float(now))

    assert (first.assignment.term, first.assignment.assigner) == (2, B)
    assert str(first.held) == "0-1000"
    assert (second.assignment.term, second.assignment.assigner) == (1, A)


def test_a_run_whose_founder_died_unheard_gets_an_assigner() -> None:
    protocol = node(B, LimitChanged(SIZE))
    protocol.handle(MembersChanged(frozenset({B, C})), 0.0)
    for now in range(30):
        protocol.expire(float(now))

    assert str(protocol.held) == "0-1000"
    protocol.handle(heard(assignment=Assignment(1, A, 0, SIZE)), 30.0)  # it lives after all
    assert protocol.assignment.assigner == A


def test_a_reservation_mentions_all_positions_even_if_it_cannot_list_all_ranges() -> None:
    protocol = node(A, Founded())
    for start in range(0, 1000, 10):  # others have trained every other batch
        protocol.handle(heard(Reservation(node=B, number=start + 1, trained=Ranges(((start, start + 5),)))), 0.0)
    protocol.draw(250, 0.0)
    protocol.trained(250, 1.0)

    reservation = protocol.gossip(1.0).reservations[0]

    assert {len(ranges.spans) for ranges in (reservation.held, reservation.trained, reservation.kept)} == {MAX_RANGES}
    mine = Ranges(tuple((start + 5, start + 10) for start in range(0, 1000, 10)))
    assert not mine - (reservation.held | reservation.trained | reservation.kept)


def test_an_answer_counts_even_if_the_list_of_members_lacks_its_sender_for_a_moment() -> None:
    protocol = node(B, heard(holding(A, 0, 300), holding(C, 300, 1000)))
    number = asked(protocol.expire(0.0)).ask.number

    protocol.handle(MembersChanged(frozenset({A, B})), 0.1)
    assert asked(protocol.expire(1.5)).to == A
    protocol.handle(Answered(Answer(number, Ranges(((650, 1000),)), holding(C, 300, 650, 2))), 2.0)

    assert str(protocol.held) == "650-1000"


def left(node: NodeId, heir: NodeId, start: int, stop: int, **fields: Any) -> Reservation:
    return Reservation(node=node, number=9, held=Ranges(((start, stop),)), heir=heir, **fields)


def test_what_was_left_to_a_node_is_its_own_once_nobody_else_mentions_it() -> None:
    heir = node(B, heard(Reservation(node=A, number=1, kept=Ranges(((0, 100),)))))  # a has not heard that it arrived

    heir.handle(heard(left(C, B, 0, 200)), 1.0)
    assert str(heir.held) == "100-200"
    heir.handle(heard(Reservation(node=A, number=2)), 2.0)
    assert str(heir.held) == "0-200"


@pytest.mark.parametrize(
    "last",
    [left(B, A, 500, 1000, asks=1), Reservation(node=B, number=9, asks=1, waiting=(1,), heir=C)],
    ids=["with the answer", "without the answer"],
)
def test_what_a_node_gave_to_another_that_left_comes_back_to_it(last: Reservation) -> None:
    assert str(node(A, Founded(), ask(), heard(last)).held) == "0-1000"


@pytest.mark.parametrize("comes", [MembersChanged(frozenset({A, C})), heard(Reservation(node=C, number=1))])
def test_a_node_that_leaves_alone_leaves_its_samples_to_the_first_that_comes(comes: Event) -> None:
    assigner = node(A, Founded(), MembersChanged(frozenset({A})))

    assert not assigner.handle(Leaving(), 1.0)
    [effect] = assigner.handle(comes, 2.0)

    assert (effect.to, str(effect.gossip.reservations[0].held)) == (C, "0-1000")


def test_a_node_that_has_left_gives_and_gets_nothing() -> None:
    leaver = node(A, Founded())
    leaver.handle(Leaving(), 1.0)
    heir = node(B, heard(holding(B, 0, 0)), heard(left(C, B, 0, 500)))

    assert not given(leaver.handle(ask(), 2.0))
    assert not given(heir.handle(ask(who=C), 2.0))


def test_a_slow_node_asks_before_its_last_step_ends() -> None:
    protocol = node(B, heard(holding(A, 0, 1000)))
    number = asked(protocol.expire(0.0)).ask.number
    protocol.handle(Answered(Answer(number, Ranges(((900, 920),)), holding(A, 0, 900, 2))), 0.0)
    protocol.draw(10, 0.0)
    protocol.trained(10, 60.0)
    protocol.draw(10, 60.0)

    assert not protocol.expire(61.0)
    assert protocol.deadline() <= 101.0
    assert asked(protocol.expire(101.0)).to == A


def test_an_answer_has_no_more_ranges_than_a_reservation() -> None:
    founder = node(A, Founded())
    for start in range(0, 1000, 10):  # what is left are 50 ranges of 5 samples, then 50 of 2
        stop = start + (5 if start < 500 else 8)
        founder.handle(heard(Reservation(node=C, number=start + 1, trained=Ranges(((start, stop),)))), 0.0)

    answer = given(founder.handle(ask(who=C), 0.0))

    assert len(answer.spans) == MAX_RANGES
    assert not answer & founder.held


def test_an_answer_that_was_not_asked_for_is_ignored() -> None:
    protocol = node(B, heard(holding(A, 0, 1000)))
    number = asked(protocol.expire(0.0)).ask.number

    for sender, numbered in ((C, number), (A, number + 1), (A, 0)):
        protocol.handle(Answered(Answer(numbered, Ranges(((0, 500),)), Reservation(node=sender, number=5))), 0.5)

    assert not protocol.held


def test_a_node_believes_nobody_about_itself() -> None:
    founder = node(A, Founded())
    lie = Reservation(node=A, number=1 << 60, trained=Ranges(((0, 1000),)), heir=B)

    founder.handle(heard(lie), 0.0)
    assert not given(founder.handle(Asked(Ask(1, Reservation(node=A, number=1 << 61, batch=10))), 0.0))

    assert str(founder.held) == "0-1000"
    assert founder.gossip(0.0).reservations[0].heir is None


def test_no_position_beyond_a_late_limit_is_drawn() -> None:
    protocol = node(A, Founded(), LimitChanged(400))
    assert str(protocol.reserve) == str(protocol.draw(1000, 0.0)) == "0-400"
    assert not protocol.held

    protocol.handle(LimitChanged(None), 0.0)
    assert str(protocol.held) == "400-1000"


def test_no_node_draws_early_what_a_resumed_checkpoint_has_trained_of_the_next_pass() -> None:
    founder = node(A, Founded.after(Ranges(((0, 990), (1000, 1010)))))
    assert founder.assignment.opened == SIZE
    assert str(node(B, Heard(founder.gossip(0.0))).reserve) == "1010-2000"
