from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.model_buffer.header import HEADER_BYTES, DataParallelRank, Header, write_place
from adpsgd_node.trainer.progress import read_progress


@pytest.mark.parametrize(
    ("told", "of_the_run", "epoch"), [(100, 0, 2.5), (None, 50, 5.0), (100, 50, 2.5), (None, 0, None)]
)
def test_epochs_are_counted_by_the_scripts_data_else_by_the_runs(
    told: int | None, of_the_run: int, epoch: float | None
) -> None:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    header.global_samples, header.dataset_size = 250, of_the_run
    assert read_progress(header, told).epoch == epoch


def test_the_nodes_that_train_are_counted_once_the_daemon_has_told() -> None:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    assert read_progress(header, None).nodes == 1
    write_place(header, DataParallelRank(1, 3))
    assert read_progress(header, None).nodes == 3
