"""The speed-up that a node shows is the one on the clock, and a run that saves no time is reported with its cause."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from adpsgd_node.core.gain.estimates import Estimates
from adpsgd_node.core.gain.rule import Gain, RuledOut
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.daemon.status.node_cost import Cost, CostMeter, Times, cost_between
from adpsgd_node.daemon.status.speed_up import SpeedUp
from adpsgd_node.model_buffer import TrainerState

TWO = Gain(factor=1.8, nodes=2, machines=2.0)
START = Times(0, 0, 0, 0, 0)


class Training:
    """A node whose script makes 20 steps a second, with a given gain and cost."""

    def __init__(self, gain: Gain, cost: Cost, *, extra: int = 1, has_compared: bool = True) -> None:
        self.now = self.step = 0
        self.header = SimpleNamespace(
            optimizer_time=0.0, hooks_s=0.0, bookkeeping_s=0.0, busy="", keeps_whole=0, accumulation=0
        )
        self.header.no_op_s = self.header.dry_s = self.header.makes_all_steps = 0
        self.header.own_step_size = SimpleNamespace(batch=32, rows=0)
        controller = SimpleNamespace(
            divisor=1.0,
            part_at_work=1.0,
            estimates=Estimates(),
            has_compared=has_compared,
            ruled_out=RuledOut.NOTHING,
            next_machine=lambda _: 1.0,
        )
        self.node = SimpleNamespace(
            phase=Phase.TRAINING,
            trainer_state=TrainerState.STEPPING,
            link=None,  # so nothing is measured, and the given cost stays
            gain=lambda: gain,
            run=SimpleNamespace(state=SimpleNamespace(adascale=Mode.ON)),
            run_store=SimpleNamespace(weight=gain.weight),
            run_progress=lambda: SimpleNamespace(totals=lambda: Totals(1, 10, extra)),
            session=SimpleNamespace(gain_meter=SimpleNamespace(controller=controller)),
            training=SimpleNamespace(model_buffer=SimpleNamespace(header=self.header), progress=lambda: (self.step, 0)),
        )
        self.speed_up = SpeedUp(self.node)
        self.speed_up.meter.cost = cost
        self.speed_up.update(self.now)

    def go_on(self, seconds: int, steps_per_s: int = 20) -> None:
        for _ in range(seconds):
            self.now, self.step = self.now + 1, self.step + steps_per_s
            self.speed_up.update(self.now)

    def finish(self, seconds: int) -> None:
        self.node.phase = Phase.SETTLING
        self.go_on(seconds, 0)
        self.node.phase = Phase.FINISHED  # what the script does with the final model is no part of the run
        self.go_on(60, 0)


@pytest.mark.parametrize(
    ("after", "cost"),
    [
        (Times(10, hooks_s=1, daemon_s=2, script_s=8, waited_s=2), (0.1, 0.2)),
        (Times(10, hooks_s=1, daemon_s=2, script_s=10, waited_s=0), (0.1, 0.0)),
        (Times(10, hooks_s=0, daemon_s=1, script_s=5, waited_s=5), (0.0, 0.1)),
        (Times(10, hooks_s=0, daemon_s=2, script_s=38, waited_s=2), (0.0, 0.05)),
    ],
    ids=["one shared core", "a spare core", "other programs", "four busy cores"],
)
def test_the_daemon_costs_only_what_it_makes_the_script_wait(after: Times, cost: tuple[float, float]) -> None:
    # Of the script's own time, cold caches add half as much as the node takes.
    assert cost_between(START, after) == pytest.approx([1.5 * part / (1 + 0.5 * sum(cost)) for part in cost])


def test_the_cost_is_known_at_once_and_follows_a_change() -> None:
    meter = CostMeter()
    meter.add(START)
    meter.add(Times(1, 0.5, 0, 1, 0))
    assert meter.cost.total == pytest.approx(0.75 / 1.25)
    for second in range(2, 60):
        meter.add(Times(second, 0.4 + 0.1 * second, 0, second, 0))
    assert meter.cost.total == pytest.approx(0.15 / 1.05, abs=0.01)


def test_the_speed_up_includes_the_cost_and_counts_samples_as_the_run_does() -> None:
    assert Training(TWO, Cost(0.1, 0.15)).speed_up.present == pytest.approx(1.8 * 0.75)
    assert Training(TWO, Cost(0.01), extra=0).speed_up.present == pytest.approx(1.98)


def test_dry_iterations_lower_the_present_speed_up_and_that_of_the_whole_run() -> None:
    training = Training(TWO, Cost())
    for _ in range(100):
        training.header.dry_s += 0.6
        training.go_on(1)
    assert training.speed_up.present == pytest.approx(1.8 * 0.4)
    training.finish(0)
    assert training.speed_up.whole_run == pytest.approx(1.8 * 0.4)
    assert "other nodes train take 60% of the script's time" in training.speed_up._latest_cause


def test_a_validation_that_ends_in_a_dry_iteration_counts_once() -> None:
    training = Training(TWO, Cost())
    training.go_on(49)
    training.header.busy = "validation"
    training.go_on(50, steps_per_s=0)
    training.header.busy, training.header.dry_s = "", 51.0
    training.go_on(1)
    assert training.speed_up.whole_run == pytest.approx((49 * 1.8 + 50) / 100)


def test_a_run_without_the_gain_has_no_speed_up() -> None:
    training = Training(TWO, Cost(0.5))
    training.node.run.state.adascale = Mode.OFF
    training.go_on(100)
    assert math.isnan(training.speed_up.present)
    assert training.speed_up.summary() == ""


def test_the_whole_run_includes_validation_and_the_final_averaging() -> None:
    training = Training(TWO, Cost())
    training.go_on(70)
    training.header.busy = "validation"
    training.go_on(20, steps_per_s=0)
    training.finish(10)
    assert training.speed_up.whole_run == pytest.approx((70 * 1.8 + 20) / 100)
    assert training.speed_up.present == training.speed_up.whole_run, "a node that stays shows that to Prometheus"
    assert (
        training.speed_up.summary()
        == "The run was about 1.5 times as fast as the script alone on one machine, by this node's estimate."
    )


def test_steps_that_change_nothing_and_a_wait_in_finish_count_only_as_time() -> None:
    training = Training(TWO, Cost())
    training.go_on(50)
    for _ in range(10):
        training.header.no_op_s += 1
        training.go_on(1, steps_per_s=0)
    training.node.trainer_state = TrainerState.SETTLING
    training.go_on(15, steps_per_s=0)
    training.node.trainer_state = TrainerState.FINISHED
    training.finish(0)
    training.header.no_op_s += 25
    assert training.speed_up.whole_run == pytest.approx(50 * 1.8 / 100)
    assert "Steps that changed nothing took 35 s" in training.speed_up.summary()


def test_a_stopped_run_does_not_blame_the_final_agreement() -> None:
    training = Training(Gain(factor=1.0, nodes=2, machines=1.0), Cost())
    training.go_on(30)
    training.header.no_op_s += 3
    assert (
        training.speed_up.summary()
        == "The run was about 0.9 times as fast as the script alone on one machine, by this node's estimate."
    )


@pytest.mark.parametrize(
    ("others_train", "said"),
    [(True, "While this node trained, the run was about 1.8"), (False, "The run was about 0.6")],
)
def test_catching_up_delays_the_run_only_if_no_other_node_trains(others_train: bool, said: str) -> None:
    training = Training(TWO, Cost())
    for second in range(100):
        totals = Totals(1 + second * others_train, 10, 1)
        training.node.run_progress = lambda totals=totals: SimpleNamespace(totals=lambda: totals)
        training.header.no_op_s += 1
        training.go_on(1, steps_per_s=0)
    training.go_on(50)
    training.finish(0)
    assert training.speed_up.summary().startswith(said)


@pytest.mark.parametrize("known_at_s", [0, 100])
def test_a_script_that_makes_all_steps_on_each_node_has_no_speed_up(known_at_s: int) -> None:
    training = Training(TWO, Cost())
    training.go_on(known_at_s)
    training.header.makes_all_steps = 1
    training.go_on(100 - known_at_s)
    assert training.speed_up.present == 1
    training.finish(25)
    assert training.speed_up.whole_run == pytest.approx(0.8)
    assert "Each node has made all steps" in training.speed_up.summary()


@pytest.mark.parametrize(
    ("cost", "finish_s", "cause"), [(Cost(0.6), 0, "steps are so short"), (Cost(), 20, "final model took 20 s")]
)
def test_the_summary_of_a_short_slower_run_gives_the_cause(cost: Cost, finish_s: int, cause: str) -> None:
    training = Training(TWO, cost)
    training.go_on(10)
    training.finish(finish_s)
    assert cause in training.speed_up.summary()


@pytest.mark.parametrize(
    ("gain", "cost", "has_compared", "words"),
    [
        (TWO, Cost(0.5, 0.1), True, ("slower than the script alone", "0.7 times", "60% of their time")),
        (TWO, Cost(0.1, 0.5), True, ("slower than the script alone", "no processor core")),
        (Gain.of(2, 1.1, 0.1), Cost(0.2), True, ("slower than the script alone", "much slower")),
        (TWO, Cost(0.4), True, ("only 1.1 times", "40% of their time")),
        (Gain.of(4, 4, 1.0), Cost(0.02), True, ("only 1.0 times", "batch is already so large")),
        (Gain.of(1, 4, 1.0), Cost(), False, ("does not average",)),
        (Gain.of(4, 4, 1.0), Cost(0.2), False, ()),
        (Gain.of(4, 4, 0.1), Cost(0.2), True, ()),
        (Gain.of(2, 1.1, 0.1), Cost(), True, ()),
        (Gain(), Cost(0.5), False, ()),
    ],
    ids=["hooks", "daemon", "slow peer", "costly", "large batch", "cut off", "warm-up", "worth it", "unequal", "alone"],
)
def test_a_run_that_saves_no_time_is_reported_once_with_its_cause(gain, cost, has_compared, words, caplog) -> None:
    Training(gain, cost, has_compared=has_compared).go_on(200)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == bool(words)
    assert [word for word in words if word not in warnings[0]] == []


def test_a_node_says_once_that_a_further_machine_would_add_little(caplog) -> None:
    caplog.set_level("INFO")
    training = Training(Gain(6.5, 32, 32), Cost())
    for adds, seconds, saturated in [(0.1, 10, False), (0.1, 30, True), (0.5, 1, False), (0.1, 40, True)]:
        training.node.session.gain_meter.controller.next_machine = lambda _, adds=adds: adds
        training.go_on(seconds)
        assert training.speed_up.saturated is saturated
    assert caplog.text.count("a further machine would add little at present: 32 nodes train 6.5 times") == 1
