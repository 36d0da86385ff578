"""What the hang detector says about a script between two of its updates."""

import math
from types import SimpleNamespace

import pytest

from adpsgd_node.daemon.status.hang_detector import HangDetector, StepMonitor
from adpsgd_node.model_buffer import TrainerState


def test_a_script_counts_as_stepping_before_the_first_update_sees_it():
    training = SimpleNamespace(model_buffer=SimpleNamespace(header=object()))
    node = SimpleNamespace(training=training, trainer_state=None)
    detector = HangDetector(node, metrics=None)
    assert math.isnan(detector.step_age_s(5.0))
    node.trainer_state = TrainerState.STEPPING
    assert detector.step_age_s(5.0) == 0.0


@pytest.mark.parametrize(("dry_s", "is_stalled"), [(1.0, False), (0.0, True)])
def test_a_script_that_makes_only_dry_steps_is_not_stalled(dry_s, is_stalled):
    header = SimpleNamespace(step=0, no_op_s=0.0, waiting=0, awaited=0, pauses=0, busy="")
    training = SimpleNamespace(model_buffer=SimpleNamespace(header=header))
    node = SimpleNamespace(training=training, trainer_state=TrainerState.STEPPING, link=None)
    detector = HangDetector(node, SimpleNamespace(trainer_stalled=lambda _: None))
    detector._monitor = StepMonitor(0.0, 0)
    for now in range(0, 10_000, 10):
        header.no_op_s += dry_s
        detector.update(float(now))
    assert detector.stalled == is_stalled
