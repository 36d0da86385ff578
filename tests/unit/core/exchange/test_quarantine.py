from __future__ import annotations

import re

import pytest

from adpsgd_node.core.exchange.frame import AbortReason
from adpsgd_node.core.exchange.quarantine import (
    FIRST_S,
    FORGIVING_EXCHANGES,
    LONGEST_S,
    MAX_OFFENDERS,
    MAX_REFUSING,
    REFUSAL_HOLDS_S,
    Offence,
    OffenceKind,
    Quarantine,
    Refusals,
    accusation,
)
from adpsgd_node.ids import NodeId

ADA = NodeId("ada", 1)
BOB = NodeId("bob", 1)
JUMPED = Offence(OffenceKind.NORM_JUMP, 3, 98.4)
NAN = Offence(OffenceKind.NON_FINITE, 0)


def _offend(quarantine: Quarantine, now: float) -> float:
    """Offend, and return the time at which that quarantine ends."""
    sentence = quarantine.offended(ADA, JUMPED, now)
    assert sentence is not None
    return now + sentence.seconds


def test_offender_is_left_alone_for_a_time_that_doubles_up_to_an_hour() -> None:
    quarantine, now, lengths = Quarantine(), 0.0, []
    for _ in range(9):
        end = _offend(quarantine, now)
        lengths.append(end - now)
        assert quarantine.holds(ADA, end - 0.1)
        assert not quarantine.holds(ADA, end)
        now = end
    assert lengths == [min(LONGEST_S, FIRST_S * 2**number) for number in range(9)]
    assert lengths[-1] == LONGEST_S


def test_reason_names_the_offence_and_the_time_left_and_what_was_sent_before_costs_nothing_more() -> None:
    quarantine = Quarantine()
    quarantine.offended(ADA, JUMPED, 0.0)
    quarantine.offended(BOB, NAN, 0.0)
    assert quarantine.offended(ADA, NAN, 1.0) is None
    assert re.search(r"98\.4 times.* 20 s", quarantine.why(ADA, 10.0))
    assert re.search(r"NaN.* 20 s", quarantine.why(BOB, 10.0))
    assert (quarantine.count(10.0), quarantine.count(FIRST_S), quarantine.why(ADA, FIRST_S)) == (2, 0, "")


@pytest.mark.parametrize(("clean", "offences"), [(FORGIVING_EXCHANGES - 1, 3), (FORGIVING_EXCHANGES, 2)])
def test_enough_clean_exchanges_forgive_one_offence_after_the_other(clean: int, offences: int) -> None:
    quarantine = Quarantine()
    end = _offend(quarantine, _offend(quarantine, 0.0))
    for _ in range(clean):
        quarantine.exchange_completed(ADA)
    sentence = quarantine.offended(ADA, JUMPED, end)
    assert (sentence.offences, sentence.seconds) == (offences, 2 ** (offences - 1) * FIRST_S)
    for _ in range(offences * FORGIVING_EXCHANGES):
        assert len(quarantine) == 1
        quarantine.exchange_completed(ADA)
    assert len(quarantine) == 0


def test_new_boot_starts_clean() -> None:
    quarantine = Quarantine()
    _offend(quarantine, 0.0)
    assert not quarantine.holds(NodeId("ada", 2), 1.0)
    quarantine.forget(ADA)
    assert len(quarantine) == 0


def test_record_of_offenders_is_bounded() -> None:
    quarantine = Quarantine()
    for number in range(MAX_OFFENDERS + 3):
        quarantine.offended(NodeId(f"n{number}", 1), NAN, 0.0)
    assert len(quarantine) == MAX_OFFENDERS
    assert not quarantine.holds(NodeId("n0", 1), 1.0)
    assert quarantine.holds(NodeId(f"n{MAX_OFFENDERS + 2}", 1), 1.0)


def test_two_peers_that_refuse_are_a_problem_for_a_time_or_until_the_next_exchange() -> None:
    refusals = Refusals()
    refusals.refused(ADA, "norm jump", 0.0)
    refusals.refused(ADA, "norm jump", 0.0)
    assert refusals.problem(0.0) == ""
    refusals.refused(BOB, "norm jump", 0.0)
    assert re.search("2 peers .*ada, bob.*norm jump", refusals.problem(REFUSAL_HOLDS_S - 1))
    assert (refusals.problem(REFUSAL_HOLDS_S), refusals.holds(ADA, REFUSAL_HOLDS_S)) == ("", False)
    refusals.accepted(BOB)
    assert (refusals.problem(1.0), refusals.holds(ADA, 1.0), refusals.holds(BOB, 1.0)) == ("", True, False)


def test_table_of_refusing_peers_and_their_list_are_bounded() -> None:
    refusals = Refusals()
    for number in range(MAX_REFUSING + 1):
        refusals.refused(NodeId(f"n{number:04}", 1), "norm jump", 0.0)
    assert not refusals.holds(NodeId("n0000", 1), 0.0)
    assert len(refusals.problem(0.0)) < 200


@pytest.mark.parametrize("reason", AbortReason)
def test_only_an_abort_over_the_initiators_chunk_accuses_it(reason: AbortReason) -> None:
    assert bool(accusation(reason)) == (reason is not AbortReason.NON_FINITE_OWN)
