from __future__ import annotations

import pytest

from adpsgd_node.checkpoint.extra_files import decode_outbound, encode_outbound
from adpsgd_node.checkpoint.manifest import MAX_HINTS
from adpsgd_node.errors import CheckpointError


def test_names_are_read_as_written_up_to_a_limit() -> None:
    names = [f"home-{number}" for number in range(MAX_HINTS + 1)]
    assert list(decode_outbound(encode_outbound(names))) == names[:MAX_HINTS]


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"[1]", b'["../home"]', b"[" + b'"a",' * MAX_HINTS + b'"a"]', b"[" * 9999]
)
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(CheckpointError, match="outbound-only.json is damaged"):
        decode_outbound(data)
