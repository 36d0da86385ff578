"""A script on a node, for the tests of loops."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.assigning_daemon import Script, scripts


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    with scripts(monkeypatch) as made:
        yield made
