"""Each way in which a peer's data fail to arrive has its own next step."""

from __future__ import annotations

import pytest

from adpsgd_node.daemon.joining.transfer import RefusedError, describe_failure
from adpsgd_node.errors import DamagedError, StreamBrokenError, UnreachableError, WireError

VERSION = "install the same version"


@pytest.mark.parametrize(
    ("error", "begins", "advice"),
    [
        (DamagedError("chunk 3 fails its checksum"), "sent data that arrived damaged", "check the network"),
        (WireError("expected FetchHeader"), "sent data that cannot be read", VERSION),
        (StreamBrokenError("reset"), "did not send everything", ""),
        (UnreachableError("no route"), "cannot be reached", ""),
        (RefusedError("it is busy"), "refused: it is busy", ""),
    ],
)
def test_advice_fits_the_cause(error: Exception, begins: str, advice: str) -> None:
    text = describe_failure(error)
    assert text.startswith(begins)
    assert advice in text
    assert (VERSION in text) == (advice == VERSION)
    assert str(error) in text
    assert advice == "" or advice not in describe_failure(error, advise=False)
