"""How long a node waits at the end for one that neither trains nor agrees."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.membership.member import MemberState, Phase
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


@pytest.mark.parametrize("phase", [Phase.TRAINING, Phase.SETTLING])
@pytest.mark.parametrize("dies", [True, False])
@in_virtual_time
async def test_a_node_does_not_give_up_on_a_suspect_before_it_knows_whether_that_is_dead(
    phase: Phase, dies: bool
) -> None:
    other = SimpleNamespace(id="other", name="other", phase=phase, state=MemberState.SUSPECT, incarnation=1)
    live, watch = [other], Watch()
    gossip = SimpleNamespace(
        all_stopped=lambda: phase is Phase.SETTLING or not live,
        holders=lambda _: live,
        blocked_neighbors=(),
        neighbors=("other",),
        late_differences=0,
        measured=0,
    )

    def decide() -> None:
        other.incarnation += 1  # if it lives, it has refuted and is suspect again
        live[:] = [] if dies else [other]
        watch.notify()

    swim = SimpleNamespace(slowness=1.0, progress=ProgressCounter(), live=lambda: live)
    plane = SimpleNamespace(layout=SimpleNamespace(chunks=[(0, 1)]), version=np.zeros(1))
    finish = FinalConsensus(swim, gossip, TargetConfig(finish_timeout_s=60.0), watch, str, bool, None)
    asyncio.get_running_loop().call_later(126.0, decide)  # the longest suspicion among 128 nodes with `wan`
    async with asyncio.timeout(3600.0):
        assert await finish._wait_for_agreement(plane) is dies
    assert asyncio.get_running_loop().time() == pytest.approx(126.0, abs=POLL_INTERVAL_S)
