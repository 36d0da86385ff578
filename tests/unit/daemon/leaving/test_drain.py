"""What a node that leaves has learnt goes to one that stays, however many leave with it; and what leaving takes."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.exchange.encoding import FINAL_PASSES, Encoding
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.leaving.drain import (
    RELAY_PATIENCE_S,
    UNREACHABLE_PAUSE_S,
    Drain,
    DrainContext,
    estimate_leaving_times,
)
from adpsgd_node.daemon.runtime.stop import Stop
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import SharedModelBuffer, TrainerState
from support.checkpoints import LAYOUT
from support.virtual_clock import run_virtual


class Leaver:
    """As much of a node as leaving asks for; an exchange with anybody but `stayer` breaks off."""

    def __init__(
        self,
        names: list[str],
        stayer: str = "",
        busy: int = 0,
        hidden: tuple[str, ...] = (),
        outbound_only: bool = False,
        leaving: tuple[str, ...] = (),
    ) -> None:
        """busy: how often the stayer first declines or, if hidden, does not wait for calls yet.

        hidden: names of outbound-only members. outbound_only: whether nobody can call this node. leaving: names of
        members in phase DRAINING.
        """
        self.tried: list[str] = []
        self._stayer = stayer
        self._busy = busy
        self._hidden = hidden
        phases = {name: Phase.DRAINING if name in leaving else Phase.TRAINING for name in names}
        self.members = [
            Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, phase, name in hidden)
            for name, phase in phases.items()
        ]
        self.phase, self.link, self.trainer_state = Phase.TRAINING, None, TrainerState.NONE
        self.training = SimpleNamespace(has_model=True, poison="", model_buffer=None, leave=lambda _: None)
        self.outbound_only, self.config = outbound_only, SimpleNamespace(folder="out")
        self.hand_over_best = self._done
        self.checkpointing = SimpleNamespace(save=self._done)
        self.watch = SimpleNamespace(until=lambda _: asyncio.Event().wait())
        self.engine = SimpleNamespace(
            running=0,
            unreconciled=0,
            initiating=False,
            wait_until_quiet=self._done,
            may_exchange_with=lambda _: True,
            initiate=self._initiate,
        )

    def enter(self, phase: Phase) -> None:
        self.phase = phase

    async def _done(self, *_: object) -> bool:
        return True

    async def _initiate(self, node: NodeId, address: Address, encoding: Encoding) -> SimpleNamespace:
        assert encoding == FINAL_PASSES[0], "the one that was chosen for this link"
        assert address == (f"relay/{node.name}" if node.name in self._hidden else f"{node.name}:1")
        self.tried.append(node.name)
        if node.name != self._stayer:
            return SimpleNamespace(outcome=Outcome.BROKEN)
        self._busy -= 1
        refusal = Outcome.UNREACHABLE if node.name in self._hidden else Outcome.DECLINED
        return SimpleNamespace(outcome=Outcome.COMPLETE if self._busy < 0 else refusal, distance=0.0)


def leave(node: Leaver, timeout_s: float = 45.0) -> list[str]:
    """Drain the node, and return what it left unreconciled."""

    async def play() -> list[str]:
        stop = Stop(timeout_s, notify=lambda: None, kill=lambda _: None)
        stop.request(0.0, "test")
        context = DrainContext(
            engine=node.engine,
            peers=lambda: node.members,
            neighbors=frozenset(),
            encoding=lambda _: FINAL_PASSES[0],
            leave_samples=lambda: None,
            hand_over_best=node.hand_over_best,
            may_interrupt_step=True,
        )
        drain = Drain(node, context, stop, node._done, node._done)  # type: ignore[arg-type]
        await drain.run()
        return drain.unfinished

    return run_virtual(play())


LEAVERS = [f"leaver{n}" for n in range(100)]
FRIEND = {"stayer": "friend", "hidden": ("friend",)}


@pytest.mark.parametrize(
    ("names", "options", "tried"),
    [
        (["stayer", *LEAVERS[:8]], {"stayer": "stayer", "busy": 5}, ["stayer", *LEAVERS[:8], *["stayer"] * 5]),
        (["friend", "leaver"], {**FRIEND, "busy": 3}, ["leaver", *["friend"] * 4]),
        (["friend", "server"], {**FRIEND, "outbound_only": True}, ["server", "friend"]),
    ],
    ids=["busy", "outbound-only and not waiting for calls yet", "through a relay that stays"],
)
def test_a_stayer_gets_the_last_steps_after_all_others_broke_off(names: list, options: dict, tried: list) -> None:
    node = Leaver(names, **options)
    assert (leave(node), node.tried) == ([], tried)


@pytest.mark.parametrize(
    ("names", "options", "tried", "why"),
    [
        (LEAVERS, {}, 100, "sending them to 100 nodes failed"),
        (["friend"], {**FRIEND, "outbound_only": True}, 0, "nobody can call friend"),
        (["friend", "server"], {**FRIEND, "outbound_only": True, "leaving": ("server",)}, 0, "nobody can call friend"),
    ],
    ids=["nobody is asked twice", "no relay", "the relay leaves"],
)
def test_steps_that_nobody_can_get_are_reported(names: list, options: dict, tried: int, why: str) -> None:
    node = Leaver(names, **options)
    (unfinished,) = leave(node)
    assert f"last training steps ({why})" in unfinished
    assert len(node.tried) == tried


def test_a_last_exchange_that_does_not_end_is_reported() -> None:
    node, answers = Leaver([]), iter([True, False])  # earlier exchanges end

    async def wait_until_quiet(_: float) -> bool:
        return next(answers)

    node.engine.wait_until_quiet = wait_until_quiet
    (unfinished,) = leave(node)
    assert "did not end in time" in unfinished


def test_an_outbound_only_peer_is_waited_for_with_a_limit_and_the_log_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "adpsgd_node")
    node = Leaver(["friend"], stayer="friend", busy=10**9, hidden=("friend",))
    (unfinished,) = leave(node, timeout_s=300.0)
    assert "sending them to one node failed" in unfinished
    assert len(node.tried) <= RELAY_PATIENCE_S / UNREACHABLE_PAUSE_S + 2
    assert caplog.text.count("waiting for friend, to hand it the last training steps") == 1


def measured_node(*, exchange_s: float = math.nan, checkpoint_s: float = math.nan) -> Any:
    """As much of a node as is measured."""
    return SimpleNamespace(
        training=SimpleNamespace(model_buffer=SharedModelBuffer.create(LAYOUT)),
        statistics=SimpleNamespace(exchange_s=exchange_s),
        checkpointing=SimpleNamespace(seconds=checkpoint_s),
    )


def peers(*phases: Phase) -> list[Any]:
    return [SimpleNamespace(phase=phase) for phase in phases]


def test_a_fresh_node_assumes_a_slow_disk_and_knows_no_step() -> None:
    needs = estimate_leaving_times(measured_node(), [], now=50.0)
    assert math.isnan(needs.step_s)
    assert needs.step_age_s == 0.0
    assert needs.checkpoint_s >= 1.0
    assert needs.state_s > 0.0
    assert needs.exchange_s == 0.0, "there is nobody to exchange with"


def test_what_was_measured_goes_before_what_is_assumed() -> None:
    measured = measured_node(exchange_s=0.5, checkpoint_s=7.0)
    header = measured.training.model_buffer.header
    for step, seconds in enumerate([30.0, *[2.0] * 20], 1):
        header.step, header.step_seconds[step % 1024] = step, seconds
    header.stepped_at, header.state_seconds = 48.5, 3.0
    needs = estimate_leaving_times(measured, peers(Phase.TRAINING), now=50.0)
    assert (needs.step_s, needs.longest_s, needs.step_age_s) == (2.0, 30.0, 1.5)
    assert (needs.state_s, needs.exchange_s, needs.checkpoint_s) == (3.0, 0.5, 7.0)
    header.busy = "validation"
    assert estimate_leaving_times(measured, peers(Phase.TRAINING), now=50.0).longest_s == math.inf


@pytest.mark.parametrize("phase", [Phase.JOINING, Phase.DRAINING])
def test_a_peer_without_a_model_is_nobody_to_exchange_with(phase: Phase) -> None:
    assert estimate_leaving_times(measured_node(), peers(phase), now=0.0).exchange_s == 0.0
    assert math.isnan(estimate_leaving_times(measured_node(), peers(phase, Phase.TRAINING), now=0.0).exchange_s)


def test_a_best_model_that_takes_too_long_to_send_delays_no_other_stage_and_is_named() -> None:
    node = Leaver(["stayer"], stayer="stayer")
    node.hand_over_best = asyncio.Event().wait
    assert leave(node) == ["no other node has the run's best model, which is only in out (out of time)"]
    assert node.tried == ["stayer"]
