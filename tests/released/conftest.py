"""Real nodes, and the released program, for the tests of this folder."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.node_process import Nodes, node_group
from support.released import released_program


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    async with node_group(tmp_path) as group:
        yield group


@pytest.fixture(scope="session")
def released() -> Path:
    """Where the released program lies: what PYTHONPATH has to name."""
    return released_program()
