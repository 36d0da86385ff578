"""A timer rings once, at the earliest of the times for which it was set."""

from __future__ import annotations

from adpsgd_node.sim.clock import Clock, Timer


def test_an_earlier_time_replaces_a_later_one_and_a_timer_that_has_rung_can_be_set_again() -> None:
    clock, rung = Clock(), list[float]()
    timer = Timer(clock.at, lambda: rung.append(clock.now))
    for due in (5.0, 2.0, 3.0, None):
        timer.set(due)
    clock.run_until(10.0)
    timer.set(3.0)  # it has passed
    clock.run_until(20.0)
    assert rung == [2.0, 10.0]
