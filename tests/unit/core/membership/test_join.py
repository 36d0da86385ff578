"""Seeds as names: looked up again and again, never a reason to give up."""

from __future__ import annotations

import random

import pytest

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import AskToJoin, Joined, ResolveSeeds, Waiting
from adpsgd_node.core.membership.join import Joining
from adpsgd_node.core.membership.schedule import JoinDue, TimerQueue
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import MAX_SEEDS

OWN = Address("own:1")
A, B, C = Address("a:1"), Address("b:1"), Address("c:1")
NOWHERE = "dns+srv://_gossip._tcp.x: no such name"


class Bench:
    """A `Joining` with its schedule."""

    def __init__(self, *seeds: Address, resolving: bool = False, own: Address | None = OWN) -> None:
        self.schedule = TimerQueue()
        self.joining = Joining(own, seeds, self.schedule, MembershipConfig(), random.Random(1), resolving=resolving)
        self.now = 0.0

    def wait(self) -> list[object]:
        """Let time pass until something happens; timers of earlier attempts come due for nothing."""
        while True:
            due = self.schedule.earliest()
            assert due is not None, "nothing would ever happen again"
            self.now, timer = due, self.schedule.pop(due)
            assert isinstance(timer, JoinDue)
            if effects := list[object](self.joining.due(timer, due)):
                return effects

    def resolved(self, *addresses: Address, nowhere: tuple[str, ...] = ()) -> list[object]:
        return list(self.joining.resolved(addresses, nowhere, self.now))


def resolving() -> Bench:
    """Return a node that has begun to look up the names of its seeds, and has asked nobody yet."""
    bench = Bench(resolving=True)
    assert bench.joining.start(0.0) == [ResolveSeeds()]
    return bench


def asked(effects: list[object]) -> list[Address]:
    return [effect.seed for effect in effects if isinstance(effect, AskToJoin)]


def test_empty_answer_is_waited_out_and_never_begins_a_run_alone() -> None:
    bench = resolving()
    waits = []
    for _ in range(50):
        began = bench.now
        [waiting] = bench.resolved(nowhere=(NOWHERE,))
        assert isinstance(waiting, Waiting)
        assert NOWHERE in waiting.why
        assert bench.wait() == [ResolveSeeds()]
        waits.append(bench.now - began)
    assert not bench.joining.joined
    config = MembershipConfig()
    assert waits[0] <= config.join_backoff_min_s
    assert all(config.join_backoff_max_s / 2 <= wait <= config.join_backoff_max_s for wait in waits[10:])
    assert len(set(waits[10:])) > 10, "without jitter all nodes would ask at once"
    assert bench.resolved(A) == [AskToJoin(A)]


def test_look_up_that_never_ends_does_not_stop_the_asking() -> None:
    bench = resolving()
    [waiting] = bench.wait()
    assert isinstance(waiting, Waiting)
    assert bench.wait() == [ResolveSeeds()]


def test_address_that_turns_up_is_asked_in_the_round_that_runs_or_else_at_once() -> None:
    bench = resolving()
    assert bench.resolved(A, OWN) == [AskToJoin(A)]
    assert bench.resolved(A, OWN, B) == []
    assert bench.joining.failed(A, "refused", 0.0) == [AskToJoin(B)]
    [waiting] = bench.joining.failed(B, "refused", 0.0)
    assert isinstance(waiting, Waiting)
    assert bench.resolved(A, B) == [], "nothing new"
    assert bench.resolved(A, B, C) == [AskToJoin(C)]


def test_node_that_all_names_lead_to_begins_the_run_and_goes_on_looking() -> None:
    bench = resolving()
    assert bench.resolved(OWN)[0] == Joined(None)
    assert bench.wait() == [ResolveSeeds()]
    assert bench.resolved(OWN, A) == [AskToJoin(A)]


def test_node_behind_another_address_of_its_own_begins_the_run_once_that_has_answered() -> None:
    bench = resolving()
    assert bench.resolved(OWN, A) == [AskToJoin(A)]
    assert bench.joining.answered_by_self(A, 0.0)[0] == Joined(None)


def test_node_does_not_begin_alone_while_one_of_its_seeds_leads_nowhere_yet() -> None:
    bench = resolving()
    assert Joined(None) not in bench.resolved(OWN, nowhere=(NOWHERE,))
    assert not bench.joining.joined


def test_seed_among_the_seeds_asks_the_others_first() -> None:
    bench = Bench(OWN, A)
    assert bench.joining.start(0.0) == [AskToJoin(A)]
    bench.joining.failed(A, "refused", 0.0)
    assert not bench.joining.joined


def test_node_that_nobody_can_dial_asks_a_seed_at_its_own_address_too() -> None:
    assert Bench(OWN, own=None).joining.start(0.0) == [AskToJoin(OWN)]


def test_seed_without_a_live_member_is_visited_again_and_its_name_looked_up() -> None:
    bench = resolving()
    bench.resolved(A, B)
    assert bench.joining.accepted(A, "node-a") == [Joined(A)]
    live = {"node-a"}
    effects = bench.joining.ask_unreached_seeds(lambda seed, name: seed == B or name in live)
    assert effects == [], "both lead to live members"
    live.clear()
    assert bench.joining.ask_unreached_seeds(lambda seed, name: seed == B or name in live) == [
        ResolveSeeds(),
        AskToJoin(A),
    ]


def test_visits_go_round_all_missing_seeds_a_few_at_a_time() -> None:
    seeds = [Address(f"s{number}:1") for number in range(8)]
    bench = Bench(*seeds)
    bench.joining.start(0.0)
    bench.joining.accepted(seeds[0], "s")
    rounds = [asked(list(bench.joining.ask_unreached_seeds(lambda *_: False))) for _ in range(8)]
    assert max(map(len, rounds)) <= 3
    assert {seed for visited in rounds for seed in visited} == set(seeds)


def test_more_addresses_than_the_limit_are_cut_and_more_seeds_refused() -> None:
    many = [Address(f"s{number}:1") for number in range(2 * MAX_SEEDS)]
    bench = resolving()
    count = len(asked(bench.resolved(*many)))
    while more := asked(list(bench.joining.failed(many[count - 1], "refused", 0.0))):
        count += len(more)
    assert count == MAX_SEEDS
    with pytest.raises(ConfigError, match=f"at most {MAX_SEEDS}"):
        Bench(*many)
