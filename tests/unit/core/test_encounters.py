from __future__ import annotations

from adpsgd_node.core.encounters import KEPT_S, MAX_ENCOUNTERS, Encounter, Encounters


def test_pair_is_two_nodes_whoever_tells_of_it_and_its_latest_meeting_counts() -> None:
    encounters = Encounters()
    for one, other, at in (("b", "a", 10.0), ("a", "b", 12.0), ("b", "a", 11.0), ("a", "a", 13.0)):
        encounters.note(one, other, at)
    assert encounters.recent(15.0) == (Encounter("a", "b", 3.0),)


def test_latest_meeting_comes_first_and_old_ones_are_left_out() -> None:
    encounters = Encounters()
    for other, at in (("b", 0.0), ("c", 50.0), ("d", 40.0)):
        encounters.note("a", other, at)
    assert [encounter.other for encounter in encounters.recent(KEPT_S + 1)] == ["c", "d"]


def test_last_peer_of_a_node_is_found_in_either_place() -> None:
    encounters = Encounters()
    encounters.note("b", "a", 1.0)
    encounters.note("b", "c", 2.0)
    assert encounters.latest_of("b", 5.0) == ("c", 3.0)
    assert encounters.latest_of("a", 5.0) == ("b", 4.0)
    assert encounters.latest_of("d", 5.0) == ("", 0.0)


def test_pair_that_met_longest_ago_makes_room() -> None:
    encounters = Encounters()
    for index in range(MAX_ENCOUNTERS + 5):
        encounters.note("a", f"n{index}", float(index))
    found = encounters.recent(MAX_ENCOUNTERS + 5)
    assert len(found) == MAX_ENCOUNTERS
    assert found[-1].other == "n5"
