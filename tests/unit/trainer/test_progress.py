"""The loop of a restarted node knows the run's progress before the daemon has counted its last steps."""

from __future__ import annotations

import pytest

from adpsgd_node.model_buffer.header import DataParallelRank, write_place
from adpsgd_node.trainer.progress import RunReader
from adpsgd_node.trainer.ranks.group import new_view


@pytest.mark.parametrize(("nodes", "expected"), [(1, [100, 110, 120, 120, 60]), (2, [100, 100, 110, 120, 60])])
def test_a_single_node_adds_its_uncounted_samples_unless_the_run_goes_back(nodes: int, expected: list[int]) -> None:
    header, runs = new_view(), []
    write_place(header, DataParallelRank(0, nodes))
    reader = RunReader(header, header, bool)
    for header.samples, header.global_samples in ((0, 100), (10, 100), (20, 110), (20, 120), (20, 60)):
        runs.append(reader.read())
    assert [run.progress for run in runs] == expected
    assert not any(run.extra for run in runs)
