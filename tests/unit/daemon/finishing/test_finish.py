"""How long a node waits at the end for one that neither trains nor agrees."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.membership.contact import Contacts, SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.config.settings import TargetConfig
from adpsgd_node.daemon.finishing.finish import BUSY_LIMIT_S, POLL_INTERVAL_S, FinalConsensus
from adpsgd_node.daemon.runtime.task import Watch
from support.virtual_clock import in_virtual_time

MODEL_BUFFER = SimpleNamespace(layout=SimpleNamespace(chunks=[(0, 1)]), version=np.zeros(1))


def final_consensus(watch: Watch, swim: dict, **gossip: object) -> FinalConsensus:
    """Return that of a node with one neighbor. swim, gossip: what the test's membership and gossip say."""
    usual = {"run": Run(), "slowness": 1.0, "progress": ProgressCounter(), "live": tuple, "contacts": Contacts(1)}
    driver = SimpleNamespace(blocked_neighbors=(), neighbors=("peer",), **gossip)
    averaging, config = SimpleNamespace(late_differences=0, measured=0), TargetConfig(finish_timeout_s=60.0)
    return FinalConsensus(SimpleNamespace(**usual | swim), driver, averaging, config, watch, str, bool, None, str)


@pytest.mark.parametrize("phase", [Phase.TRAINING, Phase.SETTLING])
@pytest.mark.parametrize("slowness", [1.0, 8.0])
@in_virtual_time
async def test_a_node_waits_as_much_longer_as_it_takes_to_find_a_dead_one(phase: Phase, slowness: float) -> None:
    dead = SimpleNamespace(id="peer", name="peer", phase=phase, state=MemberState.SUSPECT)
    finish = final_consensus(
        Watch(), {"slowness": slowness}, all_stopped=lambda: phase is Phase.SETTLING, holders=lambda _: [dead]
    )
    async with asyncio.timeout(3600.0):
        assert not (await finish._all_stop() and await finish._all_agree(MODEL_BUFFER))
    assert asyncio.get_running_loop().time() == pytest.approx(60.0 * slowness, abs=POLL_INTERVAL_S)


@pytest.mark.parametrize("phase", [Phase.TRAINING, Phase.SETTLING])
@pytest.mark.parametrize("dies", [True, False])
@in_virtual_time
async def test_a_node_does_not_give_up_on_a_suspect_before_it_knows_whether_that_is_dead(
    phase: Phase, dies: bool
) -> None:
    other = SimpleNamespace(id="peer", name="peer", phase=phase, state=MemberState.SUSPECT, incarnation=1)
    live, watch = [other], Watch()
    finish = final_consensus(
        watch, {"live": lambda: live}, all_stopped=lambda: phase is Phase.SETTLING or not live, holders=lambda _: live
    )

    def decide() -> None:
        other.incarnation += 1  # if it lives, it has refuted and is suspect again
        live[:] = [] if dies else [other]
        watch.notify()

    asyncio.get_running_loop().call_later(126.0, decide)  # the longest suspicion among 128 nodes with `wan`
    async with asyncio.timeout(3600.0):
        assert await finish._wait_for_agreement(MODEL_BUFFER) is dies
    assert asyncio.get_running_loop().time() == pytest.approx(126.0, abs=POLL_INTERVAL_S)


@pytest.mark.parametrize(
    ("busy_s", "stops_s", "calls_every_s", "waited_s"),
    [
        (600.0, 600.0, 1.0, 600.0),
        (600.0, 600.0, 200.0, 600.0),
        (0.0, math.inf, 1.0, 60.0),
        (0.0, math.inf, 200.0, 200.0),
        (100.0, math.inf, 1.0, 160.0),
        (math.inf, math.inf, 1.0, BUSY_LIMIT_S + 60.0),
    ],
    ids=["validates", "validates in a large run", "hangs", "hangs in a large run", "hangs later", "always busy"],
)
@in_virtual_time
async def test_a_node_waits_for_a_busy_peer_up_to_a_limit(
    busy_s: float, stops_s: float, calls_every_s: float, waited_s: float
) -> None:
    now, contacts = asyncio.get_running_loop().time, Contacts(1)
    peer = SimpleNamespace(id="peer", name="peer", state=MemberState.ALIVE, outbound_only=False)
    finish = final_consensus(
        Watch(), {"contacts": contacts}, all_stopped=lambda: now() >= stops_s, holders=lambda _: [peer]
    )

    def call() -> None:
        contacts.note(peer.id, SelfReport(busy="validation" if now() < busy_s else ""), now())
        asyncio.get_running_loop().call_later(calls_every_s, call)

    asyncio.get_running_loop().call_later(calls_every_s, call)
    async with asyncio.timeout(2 * BUSY_LIMIT_S):
        assert await finish._all_stop() is math.isfinite(stops_s)
    assert now() == pytest.approx(waited_s, abs=2 * POLL_INTERVAL_S)
