"""A plugin of pytest that keeps its own frames out of the trainer's searches of the stack.

The trainer reads the source and the variables of each frame that belongs to the script. Under pytest, these would be
thirty frames of the test runner, which cost more than most tests with a node in their own process.
"""

from __future__ import annotations

import pytest

from adpsgd_node.source import frames

RUNNER = ("_pytest", "pluggy", "pytest_asyncio", "xdist", "execnet")


@pytest.fixture(autouse=True)
def _short_stack() -> None:
    if RUNNER[0] not in frames._BETWEEN:
        frames._BETWEEN += RUNNER
