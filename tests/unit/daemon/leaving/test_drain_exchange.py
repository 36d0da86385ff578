"""What a node that leaves has learnt goes to one that stays, however many leave with it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.leaving.drain import RELAY_PATIENCE_S, UNREACHABLE_PAUSE_S, Drain, DrainContext
from adpsgd_node.daemon.runtime.stop import Stop
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import TrainerState
from support.virtual_clock import run_virtual


class Leaver:
    """As much of a node as leaving asks for; an exchange with anybody but `stayer` breaks off."""

    def __init__(
        self,
        names: list[str],
        stayer: str = "",
        busy: int = 0,
        hidden: tuple[str, ...] = (),
        relays: bool = True,
        outbound_only: bool = False,
        leaving: tuple[str, ...] = (),
    ) -> None:
        """busy: how often the stayer first declines or, if hidden, does not wait for calls yet.

        hidden: names of outbound-only members. relays: whether these know relayed calls. outbound_only: whether nobody
        can call this node. leaving: names of members in phase DRAINING.
        """
        self.tried: list[str] = []
        self._stayer = stayer
        self._busy = busy
        self._hidden = hidden
        members = [
            Member(
                NodeId(name, 1),
                Address(f"{name}:1"),
                0,
                MemberState.ALIVE,
                Phase.DRAINING if name in leaving else Phase.TRAINING,
                outbound_only=name in hidden,
                relays=relays,
            )
            for name in names
        ]
        self.phase, self.link, self.trainer_state = Phase.TRAINING, None, TrainerState.NONE
        self.training = SimpleNamespace(has_model=True, poison="", model_buffer=None, leave=lambda _: None)
        self.config = SimpleNamespace(network=SimpleNamespace(outbound_only=outbound_only))
        self.members = members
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

    async def _initiate(self, node: NodeId, address: Address, *_: object) -> SimpleNamespace:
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
        stop = Stop(timeout_s, notify=lambda: None, kill=lambda: None)
        stop.request(0.0, "test")
        context = DrainContext(
            engine=node.engine,
            peers=lambda: node.members,
            neighbors=frozenset(),
            leave_samples=lambda: None,
            may_interrupt_step=True,
        )
        drain = Drain(node, context, stop, node._done, node._done)  # type: ignore[arg-type]
        await drain.run()
        return drain.unfinished

    return run_virtual(play())


def test_a_stayer_that_is_busy_is_asked_again_after_all_others_broke_off() -> None:
    names = [f"leaver{n}" for n in range(8)]
    node = Leaver(["stayer", *names], stayer="stayer", busy=5)
    assert leave(node) == []
    assert node.tried == ["stayer", *names, *["stayer"] * 5]


def test_nobody_is_asked_twice_once_all_broke_off() -> None:
    node = Leaver([f"n{n}" for n in range(100)])
    assert leave(node) == ["no other node has this node's last training steps (sending them to 100 nodes failed)"]
    assert len(node.tried) == 100


def test_an_outbound_only_peer_gets_the_last_steps_if_no_other_can_and_once_it_waits_for_calls() -> None:
    node = Leaver(["friend", "leaver"], stayer="friend", busy=3, hidden=("friend",))
    assert leave(node) == []
    assert node.tried == ["leaver", *["friend"] * 4]


def test_steps_that_nobody_can_get_are_reported() -> None:
    node = Leaver(["old-friend"], hidden=("old-friend",), relays=False)
    assert leave(node) == ["no other node has this node's last training steps (nobody can call old-friend)"]
    assert node.tried == []


def test_a_last_exchange_that_does_not_end_is_reported() -> None:
    node, answers = Leaver([]), iter([True, False])  # earlier exchanges end

    async def wait_until_quiet(_: float) -> bool:
        return next(answers)

    node.engine.wait_until_quiet = wait_until_quiet
    assert leave(node) == [
        "no other node has this node's last training steps (the exchange that sends them did not end in time)"
    ]


@pytest.mark.parametrize("names", [["friend"], ["friend", "server"]])
def test_a_node_that_nobody_can_call_does_not_wait_for_another_one_without_a_relay_that_stays(names: list[str]) -> None:
    node = Leaver(names, stayer="friend", hidden=("friend",), outbound_only=True, leaving=("server",))
    assert leave(node) == ["no other node has this node's last training steps (nobody can call friend)"]
    assert node.tried == []


def test_a_node_that_nobody_can_call_reaches_another_one_through_a_relay_that_stays() -> None:
    node = Leaver(["friend", "server"], stayer="friend", hidden=("friend",), outbound_only=True)
    assert leave(node) == []
    assert node.tried == ["server", "friend"]


def test_an_outbound_only_peer_is_waited_for_with_a_limit_and_the_log_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "adpsgd_node")
    node = Leaver(["friend"], stayer="friend", busy=10**9, hidden=("friend",))
    assert leave(node, timeout_s=300.0) == [
        "no other node has this node's last training steps (sending them to one node failed)"
    ]
    assert len(node.tried) <= RELAY_PATIENCE_S / UNREACHABLE_PAUSE_S + 2
    assert caplog.text.count("waiting for friend, to hand it the last training steps") == 1
