from __future__ import annotations

from adpsgd_node.daemon.status.hang_detector import StepMonitor, StepMonitorConfig

CONFIG = StepMonitorConfig(least_s=60, steps=10, pauses=2, max_pause_s=1800, warm_up_s=900, warm_up_steps=3)


def stepping(seconds_per_step: float, until: float = 100.0) -> StepMonitor:
    """A script looked at every second that has stepped evenly from 0 to `until`."""
    pulse = StepMonitor(0.0, 0, CONFIG)
    for second in range(1, int(until) + 1):
        pulse.update(second, int(second / seconds_per_step))
    return pulse


def wait(pulse: StepMonitor, start: float, stop: float, step: int, *, excused: bool = False) -> None:
    """Look every second at a script that makes no step."""
    for second in range(int(start) + 1, int(stop) + 1):
        pulse.update(second, step, excused=excused)


def test_speed_of_a_fast_script_fades_when_no_step_comes_and_it_is_stalled_after_the_least_time() -> None:
    pulse = stepping(0.1)
    assert (pulse.relative_speed(101.0), pulse.relative_speed(120.0)) == (1.0, 0.0)
    assert 0.0 < pulse.relative_speed(106.0) < 0.3
    wait(pulse, 100, 160, 1000)
    assert (pulse.stalled(160.0), pulse.stalled(160.5), pulse.silent_s(160.5)) == (False, True, 60.5)


def test_slow_script_has_ten_of_its_steps() -> None:
    pulse = stepping(20.0, until=2000)
    assert pulse.relative_speed(2035.0) == 1.0, "it does not fade between two of them"
    wait(pulse, 2000, 2190, 100)
    assert not pulse.stalled(2190.0)
    wait(pulse, 2190, 2202, 100)
    assert pulse.stalled(2202.0)


def test_first_steps_may_take_as_long_as_compiling_does() -> None:
    pulse = StepMonitor(0.0, 0, CONFIG)
    wait(pulse, 0, 899, 0)
    assert not pulse.stalled(899.0)
    pulse.update(900, 1)
    wait(pulse, 900, 1799, 1)  # the last batch of an epoch has another size, and is compiled anew
    assert not pulse.stalled(1799.0)
    assert pulse.stalled(1801.0)


def test_time_of_the_first_steps_does_not_count_as_its_rhythm() -> None:
    pulse = StepMonitor(0.0, 0, CONFIG)
    wait(pulse, 0, 600, 0)
    for second in range(601, 700):
        pulse.update(second, 10 * (second - 600))
    assert pulse.patience_s == 60


def test_pause_it_came_back_from_is_expected_again() -> None:
    pulse = stepping(0.1)
    wait(pulse, 100, 150, 1000)
    pulse.update(151, 1001)
    assert pulse.patience_s == 102
    wait(pulse, 151, 251, 1001)
    assert not pulse.stalled(251.0)


def test_hang_that_somebody_ended_does_not_excuse_the_next_one_for_ever() -> None:
    pulse = stepping(0.1)
    wait(pulse, 100, 100_000, 1000)
    pulse.update(100_001, 1001)
    for second in range(100_002, 100_102):  # its rhythm is that of its steps again
        pulse.update(second, 1001 + 10 * (second - 100_001))
    assert pulse.patience_s <= 3600


def test_script_that_is_excused_is_not_stalled_and_has_its_whole_time_afterwards() -> None:
    pulse = stepping(0.1)
    wait(pulse, 100, 10_000, 1000, excused=True)
    assert not pulse.stalled(10_000.0)
    wait(pulse, 10_000, 10_060, 1000)
    assert not pulse.stalled(10_060.0)
    assert pulse.stalled(10_061.0)


def test_time_in_which_nobody_looked_is_not_held_against_it() -> None:
    pulse = stepping(0.1)
    pulse.update(5000, 1000)
    assert pulse.silent_s(5000.0) == 5
    assert not pulse.stalled(5000.0)


def test_a_pause_is_usual_up_to_twice_the_longest_earlier_one() -> None:
    pulse = stepping(1.0)
    wait(pulse, 100, 399, 100)
    pulse.update(400, 101)
    wait(pulse, 400, 1001, 101)
    assert pulse.pauses_as_usual(1000.0)
    assert not pulse.pauses_as_usual(1001.0)


def test_a_noticed_pause_is_a_hang_after_ten_times_its_usual_length_and_the_first_one_after_an_hour() -> None:
    pulse = stepping(0.1)
    pulse.update_pause(100, 1, 0.0)
    assert (pulse.stalled(3700.0), pulse.stalled(3701.0)) == (False, True)
    wait(pulse, 100, 500, 1000)
    pulse.update_pause(500, 2, 20.0)  # as in a skipped epoch, no step lies between the two
    assert (pulse.stalled(700.0), pulse.stalled(701.0)) == (False, True)
    wait(pulse, 500, 690, 1000)
    pulse.update(691, 1001)
    pulse.update_pause(691, 2, None)
    assert pulse.patience_s == 60
