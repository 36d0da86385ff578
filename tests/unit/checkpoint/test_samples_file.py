"""The file with a checkpoint's trained positions."""

from __future__ import annotations

import pytest

from adpsgd_node.checkpoint.extra_files import decode_samples, encode_samples
from adpsgd_node.core.assignment import Ranges
from adpsgd_node.errors import CheckpointError


def test_it_is_read_as_written() -> None:
    trained = Ranges(((0, 640), (1000, 1200)))
    assert decode_samples(encode_samples(2000, trained)) == (2000, trained)


@pytest.mark.parametrize(
    "text", ["", "[]", '{"size": 1}', '{"size": 1, "trained": [[5, 2]]}', '{"size": 1.5, "trained": []}']
)
def test_a_damaged_one_is_refused(text: str) -> None:
    with pytest.raises(CheckpointError, match=r"samples\.json is damaged"):
        decode_samples(text.encode())
