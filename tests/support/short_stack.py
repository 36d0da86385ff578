"""A plugin of pytest that keeps its own frames out of the trainer's searches of the stack.

The trainer reads the source and the variables of each frame that belongs to the script. Under pytest, these would be
thirty frames of the test runner, which cost more than most tests with a node in their own process.
"""

from __future__ import annotations

import sys

import pytest

RUNNER = ("_pytest", "pluggy", "pytest_asyncio", "xdist", "execnet")


@pytest.fixture(autouse=True)
def _short_stack() -> None:
    # Importing the module would load torch, which most files of tests do not need.
    search = sys.modules.get("adpsgd_node.trainer.search")
    if search is not None and RUNNER[0] not in search._BETWEEN:
        search._BETWEEN += RUNNER
