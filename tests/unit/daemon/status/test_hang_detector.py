"""What the hang detector says about a script between two of its updates."""

import math
from types import SimpleNamespace

from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.model_buffer import TrainerState


def test_a_script_counts_as_stepping_before_the_first_update_sees_it():
    training = SimpleNamespace(model_buffer=SimpleNamespace(header=object()))
    node = SimpleNamespace(training=training, trainer_state=None)
    detector = HangDetector(node, metrics=None)
    assert math.isnan(detector.step_age_s(5.0))
    node.trainer_state = TrainerState.STEPPING
    assert detector.step_age_s(5.0) == 0.0
