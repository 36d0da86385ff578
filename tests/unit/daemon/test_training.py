"""What a daemon makes of its trainer's losses and parameters."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.training import CHUNKS_PER_CHECK, DOUBT_CHECK_S, TrainerView

CHUNK_BYTES = 64
CHUNKS = 3 * CHUNKS_PER_CHECK
SPECS = (TensorSpec("weight", (CHUNKS * CHUNK_BYTES // 4,), "float32", Segment.PARAMETERS),)


@pytest.fixture
def training() -> TrainerView:
    """A trainer whose loss is not finite at step 7."""
    made = TrainerView(CHUNK_BYTES)
    model_buffer, _ = made.attach(SPECS)
    model_buffer.header.step, model_buffer.header.non_finite = 7, 1
    return made


def test_a_loss_that_is_not_finite_is_judged_by_all_parameters_a_part_at_a_time(training: TrainerView) -> None:
    training.model_buffer.live[-1] = np.nan
    training.read_progress(1.0)
    training.read_progress(1.1)
    assert (training.poison, training.loss_non_finite_since) == ("", 7)
    training.model_buffer.header.step = 9
    training.read_progress(1.2)
    assert training.poison == "the loss and parameters have been NaN or infinite since step 7"


def test_parameters_that_are_ruined_later_are_found_too(training: TrainerView) -> None:
    for _ in range(3):
        training.read_progress(1.0)
    training.model_buffer.live[0] = np.inf
    training.read_progress(1.0 + DOUBT_CHECK_S / 2)
    assert training.poison == "", "they are not looked through at each step"
    training.read_progress(1.0 + DOUBT_CHECK_S)
    assert training.poison


def test_a_loss_that_is_finite_again_ends_the_doubt(training: TrainerView) -> None:
    training.read_progress(1.0)
    training.model_buffer.header.non_finite = 0
    training.read_progress(1.1)
    assert (training.poison, training.loss_non_finite_since) == ("", 0)
