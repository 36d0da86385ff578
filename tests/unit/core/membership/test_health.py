from __future__ import annotations

from adpsgd_node.core.membership.health import HALF_LIFE_S, MAX_HEALTH, Health


def test_each_sign_of_illness_makes_the_node_wait_longer_up_to_a_maximum_and_each_ack_less_so() -> None:
    health = Health()
    health.improve()
    assert (health.score, health.scaled(0.5)) == (0, 0.5)
    health.worsen(2)
    assert health.scaled(0.5) == 1.5
    health.improve()
    assert health.scaled(0.5) == 1.0
    health.worsen(1000)
    assert (health.score, health.scaled(1.0)) == (MAX_HEALTH, 9.0)


def test_slow_node_counts_a_part_of_the_time_and_recovers() -> None:
    health = Health()
    health.delayed(4.0)
    assert health.elapse(HALF_LIFE_S) == 0.75 * HALF_LIFE_S
    assert health.slowness == 2.0
    health.elapse(5 * HALF_LIFE_S)
    assert health.elapse(1.0) == 0.0


def test_score_and_slowness_do_not_multiply() -> None:
    health = Health()
    health.worsen(3)
    health.delayed(2.0)
    assert health.scaled(1.0) * health.slowness == 4.0


def test_delays_at_one_time_slow_a_node_less_than_lasting_ones() -> None:
    health = Health()
    for _ in range(10):
        health.delayed(1000.0)
        health.elapse(0.0)
    assert health.slowness == 4.0
    for _ in range(6):
        health.elapse(1.0)
        health.delayed(1000.0)
    assert health.slowness == 64.0
