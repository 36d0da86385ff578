"""Lists of a loop's events give the samples, epochs and scheduler positions of one machine."""

import pytest

from support.loop_events import Player

BATCH = " take back"
STEP = BATCH + " step"


@pytest.mark.parametrize(
    ("events", "samples"),
    [
        ("pass" + STEP * 2, [10, 10]),
        ("pass" + (BATCH * 3 + " step") * 2, [30, 30]),
        ("pass take take take back back back step", [30]),
        ("pass take" + STEP * 2 + " end back step", [10, 10, 10]),
        ("pass" + STEP + " back step", [10, 0]),
        ("pass take break pass" + STEP, [10]),
    ],
    ids=["plain", "accumulation", "batches first", "reading ahead", "a batch twice", "a look at a batch"],
)
def test_a_step_counts_the_batches_that_it_has_trained(events, samples):
    player = Player().play(events)
    assert player.step_samples == samples
    assert sum(map(len, player.used)) == sum(samples)


def test_a_pass_without_a_backward_pass_is_no_epoch_and_returns_its_samples():
    player = Player().play("pass take take take end pass" + STEP)
    assert (player.passes.epoch, player.put_back) == (0, [range(10), range(10, 20), range(20, 30)])


def test_a_pass_ends_after_the_whole_step_with_which_the_run_completes_its_epoch():
    player = Player().play("pass" + BATCH * 2 + " step +350")
    assert not player.ends
    assert not player.play("+30" + BATCH).ends
    assert player.play(BATCH + " step").ends


def test_a_late_loop_skips_each_trained_epoch_with_one_step():
    player = Player(850)
    for epoch in (0, 1):
        assert player.play("pass" + STEP).ends
        assert (player.passes.epoch, player.steps.skipping(player.run)) == (epoch, True)
        player.play("end")
    assert not player.play("pass" + STEP).ends
    assert (player.step_samples, player.steps.made) == ([0, 0, 10], 1)


@pytest.mark.parametrize(
    ("events", "last"),
    [
        ("pass" + (STEP + " +30 call") * 3, [24, 28, 32]),
        ("pass" + (BATCH * 4 + " step +40 call") * 3, [7, 9, 11]),
        ("pass" + STEP + " call" + (BATCH * 4 + " step call") * 3, [7, 8, 9]),
        ("pass" + STEP + " call" + BATCH + " call" + STEP + " call", [21, 22, 23]),
        ("pass" + (BATCH + " call") * 2 + STEP + " call", [21, 22, 23]),
        ("pass" + (STEP + " call call") * 3, [44, 45, 46]),
        ("pass" + (STEP * 5 + " call") * 3, [5, 6, 7]),
    ],
    ids=["steps", "accumulation", "a short first step", "an overflow", "first overflows", "ranks", "every fifth"],
)
def test_a_scheduler_that_starts_late_is_where_one_machine_would_have_it(events, last):
    assert Player(200).play(events).positions[-3:] == last


def test_on_one_machine_each_call_counts_once():
    events = "pass" + STEP + " call" + BATCH * 4 + " step call call" + BATCH + " call end call pass" + STEP + " call"
    assert Player().play(events).positions == [1, 2, 3, 4, 5, 6]


def test_a_scheduler_that_the_script_has_restored_does_not_jump_after_a_short_step():
    player = Player(200, own_position=5).play("pass" + STEP + " call" + BATCH * 4 + " step call")
    assert player.positions == [6, 7]


def test_short_first_steps_of_skipped_epochs_do_not_shorten_the_usual_interval():
    first = "pass" + STEP + " call"
    player = Player(8 * 400).play(first + BATCH * 4 + " step call end" + f" {first} end" * 7 + f" {first}")
    assert (player.positions[-1], player.passes.step_batches) == (8 * 10 + 1, 4)


def test_a_scheduler_that_is_first_called_late_gets_no_credit_for_the_time_before():
    player = Player().play("pass" + (STEP + " +10") * 10 + (STEP + " +10 call") * 3)
    assert player.positions[1:] == [4, 6]


def test_calls_between_passes_count_epochs():
    assert Player(850).play(("pass" + STEP + " end call ") * 3).positions == [1, 2, 3]


@pytest.mark.parametrize("dropped", [1, 7])
def test_calls_between_passes_count_epochs_after_a_resumed_script_has_dropped_its_first_batches(dropped):
    player = Player(own_position=0)
    player.passes.start_at(0, resumed=True)
    player.play("pass" + " take" * dropped + STEP * 2 + " end call pass" + STEP * 3 + " end call")
    assert (player.positions, player.calls.within_passes) == ([1, 2], 0)


@pytest.mark.parametrize(
    ("first", "own_position", "at_save"),
    [(2, 5, 5), (2, 6, 6), (2, 4, 5), (2, 2, 5), (4, 4, 5), (4, 5, 5)],
    ids=["loaded", "called before the pass", "saved before its call", "not loaded", "a repeated epoch", "a lag of one"],
)
def test_a_scheduler_counts_no_epoch_twice_if_the_script_resumes_too_early(first, own_position, at_save):
    player = Player(5 * 400, own_position=own_position, saved_epochs=5)
    player.passes.start_at(first, resumed=True)
    player.play(("pass" + STEP + " end call ") * (6 - first))
    assert player.positions[-2:] == [at_save, at_save + 1]


def test_the_schedule_of_a_second_stage_begins_with_that_stage():
    player = Player(800, earlier_epochs=2).play("pass" + (STEP + " +10 call") * 2)
    assert (player.passes.epoch, player.positions) == (2, [2, 4])


@pytest.mark.parametrize(("others", "target", "ends"), [(320, 0, False), (330, 0, True), (330, 1600, False)])
def test_without_a_target_no_group_of_repeats_begins_that_would_reach_past_the_epoch(others, target, ends):
    player = Player(target=target)
    player.passes.shape.group = 40
    assert player.play("pass" + STEP * 4 + f" +{others}").ends is ends
