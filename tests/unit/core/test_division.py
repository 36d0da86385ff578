"""The rule for divided steps: the part, its gain, and the factor for second moments."""

import math

import pytest

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.division import Offer, SecondMoments, best_part, divisor_that_keeps_up, expected
from adpsgd_node.core.gain.estimates import Estimates, Similarity, warmed_up
from adpsgd_node.core.gain.instability import MAX_GAIN, SAFE_GAIN
from adpsgd_node.core.gain.interval import Situation, best_interval
from adpsgd_node.core.gain.participants import Participants
from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import AskedTarget, Finish, Run, RunState
from adpsgd_node.ids import NodeId


def estimates(similarity=0.7, interval=1.0):
    found = Estimates(similarity, SAFE_GAIN)
    found.has_gradients, found.interval.steps = True, interval
    found.gradient_similarity.count = 1
    return found


def part(nodes, found=None, *, machines=None, ruled_out=RuledOut.NOTHING, **offer):
    situation = Situation(nodes=nodes, machines=machines or nodes, cost=0.0, steps=1, ruled_out=ruled_out)
    return best_part(Offer(**{"whole": 8, "part": 8} | offer), situation, found or estimates(), 1.0)


@pytest.mark.parametrize(("nodes", "best"), [(1, 8), (2, 4), (3, 2), (4, 2), (8, 1), (100, 1)])
def test_there_are_about_as_many_parts_as_nodes(nodes, best):
    assert part(nodes) == part(nodes, Estimates()) == best


def test_a_part_need_not_be_a_divisor():
    assert part(2, whole=7, part=7) == 3


def test_slow_machines_count_by_their_speed():
    assert part(8, machines=2) == 4


def test_the_divisor_of_fixed_steps_is_the_largest_with_which_the_run_keeps_up():
    assert divisor_that_keeps_up(16, lambda divisor: 3 * divisor**0.5) == pytest.approx(9, rel=0.01)
    assert divisor_that_keeps_up(4, lambda _: 5.0) == 4
    assert divisor_that_keeps_up(4, lambda _: 0.9) == 1


def measured(speeds, *, done=0.5, least_weight=0.0):
    """Return the controller of the first of nodes that have computed so many micro-batches a second for 200 s."""
    nodes, progress = [NodeId(f"n{number}", 1) for number in range(len(speeds))], ProgressCounter()
    controller = Controller(nodes[0], progress)
    controller.estimates, controller.has_exchanged = estimates(0.6), True
    controller.done, controller.least_weight = done, least_weight
    for now in range(1, 201):
        progress.merge(ProgressEntry(node, now, speed * now, 0, now) for node, speed in zip(nodes, speeds, strict=True))
        controller.count(now, nodes, 32, divides=True)
    return controller


def settled_part(controller, *, has_fixed_steps=True):
    offer = {"whole": 32, "has_fixed_steps": has_fixed_steps}
    wanted = controller.part(Offer(part=32, **offer), 200, may_divide=True)
    assert controller.part(Offer(part=math.ceil(wanted), **offer), 200, may_divide=True) == wanted
    return wanted


@pytest.mark.parametrize("speeds", [(8, 8), (8,) * 4, (8,) * 32, (8, 8, 4, 2), (8, 8, 8, 1)])
def test_the_run_advances_as_fast_as_the_fastest_script_with_fixed_steps(speeds):
    controller = measured(speeds)
    wanted = settled_part(controller)
    assert wanted >= settled_part(measured(speeds), has_fixed_steps=False)
    assert controller.divisor == 32 / wanted
    assert controller.divisor <= controller.gain().weight * sum(speeds) / speeds[0] <= 1.01 * controller.divisor


def test_fixed_steps_need_no_larger_parts_on_a_slow_node_or_without_extra_samples():
    slow = measured((2, 8, 8, 8))
    assert settled_part(slow) == settled_part(measured((2, 8, 8, 8)), has_fixed_steps=False)
    assert settled_part(measured((8,) * 4, least_weight=1.0)) == 8


def test_the_divisor_of_fixed_steps_warms_up_so_that_the_run_keeps_up_from_its_start(monkeypatch):
    monkeypatch.setattr("adpsgd_node.core.gain.estimates.DIVIDED_WARM_UP_STEPS", math.inf)
    divisors = []
    for done in (0, 0.02, 0.04, 0.06):
        settled_part(controller := measured((8,) * 4, done=done))
        assert controller.divisor <= controller.gain().speed_up
        divisors.append(controller.divisor)
    assert divisors == pytest.approx([1 + at / 3 * (divisors[-1] - 1) for at in range(4)])
    assert divisors[-1] > 3


def test_the_gain_of_two_nodes_grows_no_faster_than_that_of_four_and_so_is_reached_sooner():
    assert [warmed_up(0.02, 0, nodes) for nodes in (2, 3, 4, 32)] == pytest.approx([1, 1 / 2, 1 / 3, 1 / 3])


def test_steps_stay_whole_where_dividing_saves_no_time():
    assert part(4, estimates(interval=50)) == 8
    assert part(4, estimates(similarity=0.005)) == 8
    assert part(4, optimizer_time=10.0) == 8
    assert part(4, ruled_out=RuledOut.RATE) == 8


@pytest.mark.parametrize("similarity", [0.0, 0.3, 0.9, 1.0])
@pytest.mark.parametrize(("nodes", "divisor"), [(2, 2), (3, 4), (8, 2), (8, 8)])
def test_the_gain_lies_between_that_of_whole_steps_and_the_ideal_one(similarity, nodes, divisor):
    found = estimates(similarity)
    whole, ideal = found.gain(nodes, nodes), nodes / (1 + max(0, nodes / divisor - 1) * similarity)
    assert whole.speed_up - 1e-9 <= found.gain(nodes, nodes, divisor=divisor).speed_up <= ideal + 1e-9
    assert found.gain(nodes, nodes, divisor=divisor, warm=warmed_up(0.0, 0, nodes)).factor == whole.factor


def test_noise_and_rare_exchanges_cost_extra_samples():
    cases = (1.0, 1), (0.8, 1), (0.4, 1), (0.4, 8)
    weights = [estimates(*case).gain(4, 4, divisor=4).weight for case in cases]
    assert 1 == weights[0] > weights[1] > weights[2] > weights[3]


@pytest.mark.parametrize("of_gradients", [0.1, 0.03, 0.0])
def test_gradients_that_seem_unrelated_raise_neither_gain_nor_interval_of_many_nodes(of_gradients):
    found = estimates(0.4)
    found.gradient_similarity, found.ceiling.warm = Similarity(of_gradients), MAX_GAIN
    situation = Situation(nodes=32, machines=32, divisor=16, cost=0.01, steps=200)

    assert found.gain(32, 32, divisor=16).factor == pytest.approx(13, abs=0.5)
    assert best_interval(situation, found) == 1
    assert best_part(Offer(whole=32, part=2), situation, found, 1.0) == 2


def test_few_nodes_get_their_full_gain_from_such_gradients():
    found = estimates(0.4, interval=3)
    found.gradient_similarity = Similarity(0.0)
    assert found.gain(4, 4, divisor=4).factor == 4


def test_the_first_exchange_shows_what_the_link_allows_for_any_part():
    found = estimates()
    found.interval.lasted(4)
    assert found.gain(4, 4, divisor=4) == estimates(interval=8).gain(4, 4, divisor=4)
    found.interval.lasted(28)
    assert part(4, found) == 8


def test_the_first_cosine_gives_the_noise_of_a_whole_step():
    found = Estimates()
    found.compared(0.9, 1, (1 / 4, 1 / 4), gradients=3 / (3 + 4 * 1))  # a whole step has a signal of 3 and a noise of 1
    assert found.noise == pytest.approx(1 / 4)
    found.compared(0.9, 1, (1 / 4, 1 / 4), gradients=-1.0)
    assert found.noise == 1


def test_without_gradients_the_noise_allows_for_the_momentum_in_the_changes():
    found = Estimates()
    found.compared(0.95, 1)
    assert found.noise == pytest.approx(0.5)


def test_the_factor_follows_the_second_moments_unless_the_script_clips():
    assert SecondMoments(0.999).step(4) == pytest.approx(2)
    assert SecondMoments(0.999, 5000).step(4) == pytest.approx(1, abs=0.01)
    assert SecondMoments(0.999, 5000).step(4, clipped=1.0) == pytest.approx(2)


def test_speeds_count_samples_whatever_the_parts_are():
    a, b = NodeId("a", 1), NodeId("b", 1)
    participants = Participants(a)
    for now in range(1, 9):  # both have made 1000 whole steps of 64 samples; `a` then makes quarters
        entries = [ProgressEntry(one, 1000 + k * now, 64 * (1000 + now), 0, now) for one, k in ((a, 4), (b, 1))]
        participants.update(now, entries, 64, divides=True)
        assert participants.count(now) == (2, 2.0)


@pytest.mark.parametrize(("steps", "has_more"), [(100, False), (200, True)])
def test_more_steps_continue_a_finished_run_whose_nodes_have_made_as_many_parts(steps, has_more):
    state = RunState(divide=Mode.ON, reference_batch=64, finish=Finish(0, 7040, 440, "a", "", 640))
    assert Run(state, AskedTarget(steps=steps)).has_more_to_train == has_more


def test_the_estimate_before_a_run_allows_for_the_link():
    fast, few, slow = expected(4, 8, 1, 0.01), expected(4, 2, 1, 0.01), expected(4, 8, 1, 50)
    assert fast.speed_up > 3 > few.speed_up > slow.speed_up
    assert (fast.divisor, few.divisor, slow.divisor) == (4, 2, 1)


def test_an_estimate_for_many_machines_does_not_stop_at_the_first_ceiling():
    assert expected(16, 16, 1.0, 0.0).speed_up > 10


def test_a_step_has_at_most_sixteen_parts():
    assert min(Offer(whole=32, part=32).parts()) == 2


def test_a_slow_link_keeps_whole_steps_even_if_the_ceiling_limits_their_gain():
    found = Estimates(0.3, ceiling=4)
    found.ceiling.reach, found.interval.steps, found.interval.link_steps = 0.05, 50, 25
    assert best_part(Offer(whole=8, part=8), Situation(nodes=4, machines=4), found, 1) == 8
