"""Whether a node that is started again has anything to train, and how long a finished one stays for the others."""

from __future__ import annotations

import asyncio
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.leaving import finished_run as module
from adpsgd_node.daemon.leaving.finished_run import confirm_finished_with_peers, linger
from adpsgd_node.daemon.runtime.task import Watch
from support.checkpoint_bench import LONG_S, PEER


class Again:
    """A node for whose own options the run is finished; `prolonged`: its peer's ask for more, as it says when asked."""

    def __init__(self, prolonged: bool) -> None:
        self.watch, self.phase, self.fatal_error = Watch(), Phase.IDLE, None
        self.run_store = SimpleNamespace(is_finished=True)
        self.membership = SimpleNamespace(peers=lambda: [PEER], greet=self._greet)
        self.session = self
        self._prolonged = prolonged

    def _greet(self, address: object) -> asyncio.Task[None]:
        assert address == PEER.address

        async def ask() -> None:
            self.run_store.is_finished = not self._prolonged

        return asyncio.ensure_future(ask())


@pytest.mark.parametrize("prolonged", [False, True])
async def test_peers_are_asked_whether_they_have_a_larger_target(prolonged: bool) -> None:
    again: Any = Again(prolonged)
    assert await confirm_finished_with_peers(again) is not prolonged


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
