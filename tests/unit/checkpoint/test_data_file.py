"""The sums of the run's data come back from their file, and a damaged file is named."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.data_file import DATA_FILE, read_data_sums, write_data_sums
from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
from adpsgd_node.errors import CheckpointError


def test_sums_come_back_until_unknown_ones_replace_them(tmp_path: Path) -> None:
    sums = DataSums(values=(1.5, 0.0, math.nan, math.nan), size=7, augmented=2, platform=9, resumed=True, varies=True)
    write_data_sums(tmp_path, sums)
    assert repr(read_data_sums(tmp_path)) == repr(sums)
    write_data_sums(tmp_path, NO_SUMS)
    assert read_data_sums(tmp_path) == NO_SUMS


@pytest.mark.parametrize("text", ["", '{"version": 1, "val', '{"version": 1, "values": ["x"]}'])
def test_a_damaged_file_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / DATA_FILE).write_text(text)
    with pytest.raises(CheckpointError, match=DATA_FILE):
        read_data_sums(tmp_path)
