"""Whether a node that is started again has anything to train."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.leaving.finished_run import confirm_finished_with_peers
from adpsgd_node.daemon.runtime.task import Watch
from support.checkpoint_bench import PEER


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
    node: Any = Again(prolonged)
    assert await confirm_finished_with_peers(node) is not prolonged
