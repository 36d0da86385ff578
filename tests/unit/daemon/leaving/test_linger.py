"""A node that has finished stays while others still need it, and not forever."""

from __future__ import annotations

import asyncio
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.daemon.leaving import finished_run as module
from adpsgd_node.daemon.leaving.finished_run import linger
from adpsgd_node.daemon.runtime.task import Watch
from support.checkpoint_bench import LONG_S

TIMEOUT_S = 0.01


def node(*, finished: bool, gives_best: bool) -> tuple[Any, ...]:
    """Return the watch, membership, final consensus and donor of a node."""
    finish = SimpleNamespace(all_finished=lambda: finished)
    return Watch(), SimpleNamespace(peers=list), finish, SimpleNamespace(sends_best_model=gives_best)


@pytest.mark.parametrize(("finished", "told"), [(True, False), (False, True)])
async def test_it_leaves_at_once_when_nobody_needs_it_or_it_is_told_to(finished: bool, told: bool) -> None:
    async with asyncio.timeout(LONG_S):
        await linger(*node(finished=finished, gives_best=True), 10 * LONG_S, lambda: told)


async def test_it_gives_the_best_model_for_longer_and_not_forever(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BEST_LIMIT_S", 3 * TIMEOUT_S)
    waited = []
    with caplog.at_level(logging.WARNING):
        async with asyncio.timeout(LONG_S):
            for gives_best in (False, True):
                began = asyncio.get_running_loop().time()
                await linger(*node(finished=False, gives_best=gives_best), TIMEOUT_S, lambda: False)
                waited.append(asyncio.get_running_loop().time() - began)
    assert waited[1] >= 3 * TIMEOUT_S
    assert caplog.text.count("other nodes have not finished the run") == 2
