"""How long a node waits at the end for one that neither trains nor agrees."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.progress import ProgressCounter
from adpsgd_node.daemon.config.settings import TargetConfig
from adpsgd_node.daemon.finishing.finish import POLL_INTERVAL_S, FinalConsensus
from adpsgd_node.daemon.runtime.watch import Watch
from support.virtual_clock import in_virtual_time


@pytest.mark.parametrize("phase", [Phase.TRAINING, Phase.SETTLING])
@pytest.mark.parametrize("slowness", [1.0, 8.0])
@in_virtual_time
async def test_a_node_waits_as_much_longer_as_it_takes_to_find_a_dead_one(phase: Phase, slowness: float) -> None:
    gossip = SimpleNamespace(
        all_stopped=lambda: phase is Phase.SETTLING,
        holders=lambda _: [SimpleNamespace(name="dead", phase=phase)],
        blocked_neighbors=(),
        neighbors=("dead",),
        late_differences=0,
        measured=0,
    )
    swim = SimpleNamespace(slowness=slowness, progress=ProgressCounter(), live=tuple)
    plane = SimpleNamespace(layout=SimpleNamespace(chunks=[(0, 1)]), version=np.zeros(1))
    finish = FinalConsensus(swim, gossip, TargetConfig(finish_timeout_s=60.0), Watch(), str, bool, None)
    async with asyncio.timeout(3600.0):
        assert not (await finish._all_stop() and await finish._all_agree(plane))
    assert asyncio.get_running_loop().time() == pytest.approx(60.0 * slowness, abs=POLL_INTERVAL_S)
