"""Check that schedules have every kind of fault, and that a seed replays its run."""

from __future__ import annotations

import hashlib

from chaos.fault import FaultKind, draw_exactly, draw_schedule, possible_kinds, usual_s
from chaos.rank_fault import with_rank_faults

ALL = possible_kinds(can_cut=True, can_lose=True)
DIGEST = "fc7304d938dc8e0af0ab524128492c37b2d24fa85ba4157e8bd8430e85c61c42"
"""SHA-256 of the schedules of five seeds."""


def test_a_seed_keeps_its_schedule() -> None:
    drawn = repr([draw_schedule(seed, 8, 600, ALL) for seed in range(5)])
    assert hashlib.sha256(drawn.encode()).hexdigest() == DIGEST, "a seed must replay the run for which it was noted"


def test_a_long_run_with_ranks_has_every_kind_of_fault() -> None:
    schedule = with_rank_faults(draw_schedule(0, 8, 600, ALL), 0, (1, 3), 2, 600)
    assert {fault.kind for fault in schedule} == set(FaultKind)


def test_a_given_number_of_faults_of_all_kinds_fits_into_its_usual_time() -> None:
    schedule = draw_exactly(300, 1, 8, usual_s(300, 8), ALL)
    assert len(schedule) == 300
    assert max(fault.end_s for fault in schedule) <= usual_s(300, 8)
    assert {fault.kind for fault in schedule} == {*ALL}
