"""The gain follows the similarity of the nodes' steps, and counts only nodes that take part in exchanges."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.gain.estimates import MAX_PULL, Estimates, Interval, Similarity
from adpsgd_node.core.gain.participants import Activity, MeanSpeed, Participants
from adpsgd_node.core.gain.rule import MAX_MOMENTUM, Gain
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry, Totals
from adpsgd_node.core.run.run_state import AskedTarget, Finish, Run, RunState
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")


@pytest.mark.parametrize(
    ("nodes", "machines", "similarity", "factor", "speed_up"),
    [(1, 1, 0.3, 1, 1), (4, 4, 1, 1, 1), (4, 4, 0, 4, 4), (4, 4, 0.1, 3.077, 3.077), (2, 1.1, 0.5, 1.905, 1.048)],
)
def test_gain_and_speed_up_are_those_of_the_formula(nodes, machines, similarity, factor, speed_up) -> None:
    gain = Gain.of(nodes, machines, similarity)
    assert (gain.factor, gain.speed_up) == pytest.approx((factor, speed_up), abs=1e-3)


@given(st.integers(1, 1000), st.floats(0, 1), st.floats(0, 1), st.floats(1, 1e6))
def test_the_gain_is_between_1_and_n_and_no_run_is_slower_than_one_machine(nodes, share, similarity, steps) -> None:
    machines = 1 + share * (nodes - 1)
    gain = Gain.of(nodes, machines, similarity, steps)
    assert 1 - 1e-9 <= gain.factor <= nodes + 1e-9
    assert 1 - 1e-9 <= gain.speed_up <= Gain.of(nodes, machines, similarity).speed_up + 1e-9


def test_rare_exchanges_lower_the_gain() -> None:
    every_step, every_second, tenth, fiftieth = (Gain.of(4, 4, 0.1, steps).factor for steps in (1, 2, 10, 50))
    assert every_step == every_second > tenth > fiftieth > 1


@given(st.integers(1, 1000), st.floats(0, 1), st.floats(1, 1e6), st.floats(0, 0.9))
def test_rate_and_outer_momentum_together_give_the_gain(nodes, similarity, steps, done) -> None:
    gain = Gain.of(nodes, nodes, similarity, steps)
    assert 0 <= gain.momentum(done) <= MAX_MOMENTUM
    assert gain.rate_factor(done) / (1 - gain.momentum(done)) == pytest.approx(gain.factor)
    assert gain.rate_factor(done) >= 1 - 1e-9


def test_there_is_outer_momentum_only_with_rare_exchanges_beside_others_and_not_at_the_end() -> None:
    assert Gain.of(4, 4, 0.1, 50).rate_factor(0.5) == pytest.approx(1)
    assert Gain.of(4, 4, 0.1, 50).momentum(1.0) == Gain.of(4, 4, 0.1, 2).momentum(0.5) == 0
    assert Gain.of(1, 1, 0.1, 50).momentum(0.5) == 0


def test_long_intervals_are_known_after_a_few_exchanges() -> None:
    interval = Interval()
    for _ in range(5):
        interval.measure(100)
    assert interval.steps > 80


def test_the_similarity_is_the_mean_of_cosines_that_scatter_around_zero() -> None:
    similarity = Similarity()
    assert similarity.value == 1
    for step in range(1000):
        similarity.measure(0.05 + (0.3 if step % 2 else -0.3), 1)
    assert similarity.value == pytest.approx(0.05, abs=0.01)


def test_a_peer_moves_the_similarity_only_a_little() -> None:
    similarity = Similarity()
    similarity.hear(0.0)
    assert similarity.value == 1 - MAX_PULL


def counted(seconds: int, *, steps: dict, exchanges_until: dict) -> tuple[int, float]:
    """Return n and m of node a. steps: of each node in a second. exchanges_until: the second of each one's last."""
    participants = Participants(A)
    for now in range(1, seconds + 1):
        entries = [ProgressEntry(node, now * steps[node], 0, 0, min(now, exchanges_until[node])) for node in steps]
        participants.update(now, entries)
    return participants.count(seconds)


def test_machines_are_counted_in_units_of_the_fastest() -> None:
    assert counted(20, steps={A: 2, B: 8, C: 4}, exchanges_until={A: 20, B: 20, C: 20}) == (3, 1.75)


def test_a_machine_is_not_at_work_before_its_first_step() -> None:
    participants = Participants(A)
    for now in range(1, 3):
        participants.update(now, [ProgressEntry(A, now, 0, 0, now), ProgressEntry(B, 0, 0, 0, now)])
    assert (participants.count(2), participants.machines_at_work(2)) == ((2, 2), 1)


@pytest.mark.parametrize(("own_steps", "own_batch", "speed"), [(2, 32, 0.25), (8, 32, 1), (16, 32, 1), (8, 8, 1)])
def test_a_nodes_own_speed_is_that_of_its_steps_beside_the_fastest_nodes(own_steps, own_batch, speed) -> None:
    participants = Participants(A)
    assert participants.own_speed(0) == 1
    for now in range(1, 21):
        own = ProgressEntry(A, now * own_steps, now * own_steps * own_batch, 0, now)
        participants.update(now, [own, ProgressEntry(B, now * 8, now * 8 * 32, 0, now)], 32)
    assert participants.own_speed(20) == speed


def test_a_node_is_not_slow_for_having_many_samples_in_a_step_of_unknown_size() -> None:
    participants = Participants(A)
    for now in range(1, 21):
        participants.update(now, [ProgressEntry(node, now * 8, now * 8 * 24, 0, now) for node in (A, B)], divides=True)
    assert participants.own_speed(20) == 1


def test_a_node_is_not_slow_after_a_pause_of_its_script() -> None:
    participants = Participants(A)
    for now, steps in ((1, 8), (2, 16), (60, 24), (61, 32)):
        participants.update(now, [ProgressEntry(A, steps, steps, 0, now), ProgressEntry(B, now * 8, now * 8, 0, now)])
    assert participants.own_speed(61) == 1


@pytest.mark.parametrize(
    ("similarity", "interval", "divisor", "part"),
    [(1, 1, 1, 0.25), (0.2, 1, 1, 0.625), (0, 1, 1, 1), (1, 50, 1, 1), (1, 1, 4, 1)],
    ids=["equal gradients", "some noise", "only noise", "rare exchanges", "divided steps"],
)
def test_a_slow_node_lowers_its_rate_as_far_as_its_gradients_are_stale(similarity, interval, divisor, part) -> None:
    estimates = Estimates(similarity)
    estimates.interval.steps = interval
    fast, slow = (estimates.gain(4, 2.75, divisor=divisor, speed=speed) for speed in (1, 0.25))
    assert slow.rate_factor(0.5) == pytest.approx(part * fast.rate_factor(0.5))
    assert slow.own_weight == pytest.approx(part * fast.own_weight)
    assert slow.speed_up == fast.speed_up


def test_late_news_after_a_pause_of_all_scripts_does_not_raise_the_rate() -> None:
    """Three equal nodes make 5 steps a second, and pause for 100 s. News takes 4 s, and an exchange 10 s."""
    participants, speed, least_measured, factors = Participants(A), MeanSpeed(), 3.0, []

    def steps_at(now: float) -> int:
        return int(5 * min(max(0, now), 2) + 5 * max(0, now - 102))

    for now in (tick / 4 for tick in range(800)):
        heard = {A: now, B: now // 3 * 3 - 4, C: now // 3 * 3 - 4}
        participants.update(
            now, [ProgressEntry(node, steps_at(at), 0, 0, int(max(0, at))) for node, at in heard.items()]
        )
        _, machines = participants.count(now)
        speed.measure(machines / 3, steps_at(now))
        if now % 10 == 0:
            speed.exchanged(steps_at(now))
        least_measured = min(least_measured, machines)
        factors.append(Gain.of(3, 3 * speed.value, similarity=1.0).factor)
    assert least_measured < 1.5, "taken as measured, the speeds would double the rate"
    assert max(factors) < 1.35
    assert factors[-1] == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(("steps", "exchanges"), [(50, True), (5000, False)])
def test_machines_that_are_slower_for_good_are_counted_as_such(steps, exchanges) -> None:
    speed = MeanSpeed()
    for step in range(1, steps):
        speed.measure(0.55, step)
        if exchanges:
            speed.exchanged(step)
    assert speed.value == pytest.approx(0.55, abs=0.01)


@pytest.mark.parametrize("last", [0, 10])
def test_a_node_that_does_not_exchange_is_not_counted(last) -> None:
    assert counted(20, steps={A: 5, B: 5, C: 5}, exchanges_until={A: 20, B: 20, C: last}) == (2, 2)


@pytest.mark.parametrize(
    "until", [{A: 0, B: 0, C: 0}, {A: 10, B: 20, C: 20}, {A: 20, B: 0, C: 0}], ids=["none yet", "cut off", "unheard"]
)
def test_nodes_that_do_not_average_advance_the_run_as_one_machine_does(until) -> None:
    gain = Gain.of(*counted(20, steps={A: 4, B: 4, C: 2}, exchanges_until=until), similarity=0.0, interval_steps=50)
    assert (gain.rate_factor(0), gain.momentum(0)) == (1, 0)
    assert gain.weight * (4 + 4 + 2) == pytest.approx(4)


def test_the_samples_of_a_node_that_is_alone_count_in_full() -> None:
    assert Gain.of(*counted(20, steps={A: 5}, exchanges_until={A: 10}), similarity=0.0) == Gain()


def test_a_node_takes_part_between_rare_exchanges_until_one_is_overdue() -> None:
    activity, participants, counts = Activity(), Participants(A), []
    for step in range(1, 600):  # a step takes a second; the last exchange of two chunks begins in step 250
        chunks = sum(step >= first + chunk for first in range(50, 300, 50) for chunk in (0, 1))
        activity.update(chunks, step, interval_steps=50)
        participants.update(step, [ProgressEntry(node, step, 0, 0, activity.count) for node in (A, B)])
        counts.append(participants.count(step)[0])
    assert (set(counts[:49]), set(counts[51:400]), set(counts[470:])) == ({1}, {2}, {1})


def test_extra_samples_survive_a_node_that_passes_entries_on_without_them() -> None:
    counter = ProgressCounter()
    counter.merge([ProgressEntry(A, 10, 80, 30), ProgressEntry(B, 10, 80, 20)])
    counter.merge([ProgressEntry(A, 11, 88)])
    assert counter.totals() == Totals(21, 168, 50)
    assert counter.totals().weighted == 118


def test_only_the_node_that_starts_a_run_from_scratch_decides_its_mode() -> None:
    assert RunState().started(5, fresh=True, adascale=True).adascale is Mode.ON
    assert RunState(begun_ms=1).started(5, fresh=True, adascale=True).adascale is Mode.OFF
    assert RunState().started(5, adascale=True).adascale is Mode.OFF
    assert RunState(adascale=Mode.OFF).merge(RunState(adascale=Mode.ON)).adascale is Mode.ON


@pytest.mark.parametrize(("asked", "real"), [(AskedTarget(samples=900), True), (AskedTarget(epochs=9), False)])
def test_only_the_option_samples_counts_real_samples(asked, real) -> None:
    run = Run(asked=asked)
    run.measure(100)
    run.begin()
    assert (run.state.target.samples, run.state.real_target) == (900, real)


def test_a_finished_run_trains_longer_for_a_target_above_its_weighted_samples() -> None:
    state = replace(RunState().with_target(1000), finish=Finish(1, 1500, 150, "a", "", extra=495))
    assert not state.has_more_to_train(1000)
    assert state.has_more_to_train(1200)


def test_the_factor_on_the_rate_falls_to_1_in_the_last_tenth_of_the_run() -> None:
    assert [Gain(3.0, 4, 4).rate_factor(done) for done in (0, 0.9, 0.95, 1, 1.1)] == pytest.approx([3, 3, 2, 1, 1])


@pytest.mark.parametrize(("batch", "machines"), [(32, 3), (8, 1.5), (128, 3)])
def test_a_smaller_batch_than_the_reference_counts_as_a_slower_machine(batch, machines) -> None:
    participants, batches = Participants(A), {A: 32, B: batch, C: batch}
    for now in range(1, 21):
        entries = [ProgressEntry(node, 10 * now, 10 * now * size, 0, now) for node, size in batches.items()]
        participants.update(now, entries, reference_batch=32)
    assert participants.count(20) == (3, machines)


@pytest.mark.parametrize("batches", [(1, 1), (1, 0.25), (0.25, 0.25)])
def test_the_similarity_is_that_of_reference_batches_whatever_the_partners_have(batches) -> None:
    """The gradient's noise has four times its square in a reference batch, so the similarity is 1 / 5."""
    draws, estimates, found = np.random.default_rng(0), Estimates(), []
    for _ in range(1000):
        one, other = (1 + draws.normal(size=1000) * (4 / batch) ** 0.5 for batch in batches)
        estimates.compared(float(one @ other / np.linalg.norm(one) / np.linalg.norm(other)), 1, batches)
        found.append(estimates.similarity.value)
    assert np.mean(found[500:]) == pytest.approx(0.2, abs=0.02)


def test_rare_exchanges_cost_few_nodes_less_of_their_speed_up_unless_the_rate_gives_all_of_the_gain() -> None:
    def kept(nodes: int, *, outer_momentum: bool = True) -> float:
        rare = Gain.of(nodes, nodes, 0.1, 25, outer_momentum=outer_momentum)
        return (rare.speed_up - 1) / (Gain.of(nodes, nodes, 0.1).speed_up - 1)

    assert 1 > kept(2) > kept(4) > kept(8) > kept(8, outer_momentum=False)
    assert kept(2, outer_momentum=False) == pytest.approx(kept(8, outer_momentum=False))
