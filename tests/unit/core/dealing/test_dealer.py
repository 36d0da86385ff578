"""One node opens passes, and deals again what nobody has."""

from __future__ import annotations

import pytest

from adpsgd_node.core.dealing.claim import MAX_LAPSES, Claim, Deal, Lapse
from adpsgd_node.core.dealing.claims import Claims
from adpsgd_node.core.dealing.config import DealingConfig
from adpsgd_node.core.dealing.dealer import Dealer
from adpsgd_node.core.dealing.holdings import Holdings
from adpsgd_node.core.dealing.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")
CONFIG = DealingConfig()
SIZE = 100


class Node:
    """The dealer's part of node a, beside b and c."""

    def __init__(self, *, limit: int | None = None, founds: bool = True) -> None:
        self.claims = Claims(A, CONFIG.late_s)
        self.claims.live = frozenset({A, B, C})
        self.holdings = Holdings(SIZE)
        self.dealer = Dealer(A, SIZE, self.claims, self.holdings, CONFIG)
        self.dealer.limit = limit
        if founds:
            self.dealer.found(0)

    def say(self, now: float = 0.0, *, speed: float = 1.0) -> None:
        """Send a claim of this node that mentions what it holds."""
        known = self.claims.of(A)
        held = self.holdings.held
        number = known.number + 1 if known else 1
        self.claims.hear(Claim(node=A, number=number, held=held, load=held.total, speed=speed), now)

    def audit(self, start: int, stop: int) -> None:
        for now in range(start, stop):
            self.say(now)
            self.dealer.audit(now)


def held(node: NodeId, *spans: tuple[int, int], number: int = 1, speed: float = 1.0) -> Claim:
    ranges = Ranges(spans)
    return Claim(node=node, number=number, held=ranges, load=ranges.total, speed=speed)


def test_passes_are_opened_while_the_nodes_have_work_for_a_while_still() -> None:
    node = Node()
    node.claims.hear(held(B, (0, 19)), 0.0)
    node.dealer.open_ahead(0.0)
    assert node.dealer.deal.opened == SIZE

    node.say()
    node.dealer.open_ahead(0.0)
    assert node.dealer.deal.opened == SIZE


def test_fast_nodes_get_as_many_passes_as_they_need() -> None:
    node = Node()
    node.say(speed=30.0)
    node.dealer.open_ahead(0.0)

    assert node.dealer.deal.opened == 12 * SIZE  # 40 s of 30 samples each


def test_the_next_pass_is_opened_earlier_for_a_node_that_would_get_nothing() -> None:
    node = Node()
    node.claims.hear(held(B, (0, 30)), 0.0)

    node.dealer.open_ahead(0.0)
    assert not node.dealer.deal.opened
    node.dealer.open_ahead(0.0, refused=True)
    assert node.dealer.deal.opened == SIZE


def test_the_last_pass_ends_with_the_run() -> None:
    node = Node(limit=130)
    node.say(speed=30.0)
    node.dealer.open_ahead(0.0)

    assert (str(node.holdings.held), node.dealer.exhausted) == ("0-130", True)


def test_another_node_than_the_dealer_opens_nothing() -> None:
    node = Node(founds=False)
    node.dealer.hear(Deal(1, B, 1), 0.0)
    node.dealer.open_ahead(0.0)

    assert not node.holdings.held


def test_all_positions_below_the_floor_are_trained() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.claims.hear(Claim(node=B, number=1, trained=Ranges(((0, 30), (50, 60)))), 0.0)
    node.claims.hear(Claim(node=C, number=1, trained=Ranges(((30, 40),))), 0.0)
    node.dealer.audit(0.0)

    assert node.dealer.deal.floor == 40


@pytest.mark.parametrize("order", [1, -1])
def test_the_larger_deal_of_a_node_that_slept_does_not_lower_the_floor(order: int) -> None:
    node = Node(founds=False)
    for deal in (Deal(3, B, 1, opened=100, floor=20), Deal(1, C, 9, opened=400, floor=250))[::order]:
        assert node.dealer.hear(deal, 0.0)

    assert (node.dealer.deal.dealer, node.dealer.deal.floor, node.dealer.deal.opened) == (B, 250, 250)


def test_what_nobody_mentions_for_long_enough_is_dealt_again_once() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.holdings.held = Ranges(((0, 60),))
    node.claims.hear(held(B, (60, 80)), 0.0)

    node.audit(0, 8)
    assert str(node.holdings.held) == "0-60"
    node.audit(8, 9)
    assert str(node.holdings.held) == "0-60 80-100"
    node.holdings.held = Ranges(((0, 60),))  # given away, and the claim of its owner is not here yet
    node.audit(9, 10)
    assert node.dealer.dealt_again == 20


def test_a_node_that_seems_dead_is_to_drop_what_was_dealt_again() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.holdings.held = EMPTY
    node.claims.hear(held(B, (0, 100), number=7), 0.0)
    node.claims.live = frozenset({A, C})
    node.audit(0, 30)

    assert str(node.holdings.held) == "0-100"
    assert node.dealer.deal.lapses == (Lapse(B, 7),)


def test_of_two_nodes_that_hold_the_same_one_drops_it() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.holdings.held = Ranges(((0, 50),))
    for claim in (held(B, (50, 100)), held(C, (50, 70), (90, 95))):
        node.claims.hear(claim, 0.0)
    node.audit(0, 8)
    assert not node.dealer.deal.lapses

    node.audit(8, 10)

    [lapse] = node.dealer.deal.lapses
    assert lapse.node in {B, C}


def test_only_the_latest_lapses_are_remembered() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.holdings.held = EMPTY
    for index in range(MAX_LAPSES + 4):
        node.claims.hear(held(NodeId(f"n{index:02d}", 1), (index, index + 1)), 0.0)
    node.audit(10, 30)

    assert len(node.dealer.deal.lapses) == MAX_LAPSES


def test_a_dealer_that_did_not_run_for_a_while_waits_for_the_claims_of_others() -> None:
    node = Node()
    node.dealer.open_ahead(0.0)
    node.holdings.held = EMPTY
    node.audit(0, 5)

    node.dealer.pause(100.0)
    node.audit(100, 108)
    assert not node.dealer.dealt_again
    node.audit(108, 109)
    assert node.dealer.dealt_again == SIZE


@pytest.mark.parametrize(("live", "dealer"), [({A, C}, A), ({A, B, C}, B)])
def test_the_first_node_by_name_takes_over_if_the_dealer_is_gone(live: set[NodeId], dealer: NodeId) -> None:
    node = Node(founds=False)
    node.dealer.hear(Deal(1, B, 1), 0.0)
    node.claims.live = frozenset(live)

    node.dealer.succeed(CONFIG.late_s - 1)
    assert node.dealer.deal.dealer == B
    node.dealer.succeed(CONFIG.late_s + 1)
    assert node.dealer.deal.dealer == dealer


def test_a_new_dealer_waits_before_it_deals_unless_the_last_one_named_it() -> None:
    successor, heir = Node(founds=False), Node(founds=False)
    successor.dealer.hear(Deal(1, B, 1), 0.0)
    successor.claims.live = frozenset({A, C})
    successor.dealer.succeed(20.0)
    heir.dealer.hear(Deal(2, A, 0), 20.0)

    assert not successor.dealer.acts(20.0)
    assert successor.dealer.acts(20.0 + CONFIG.late_s)
    assert heir.dealer.acts(20.0)


def test_an_older_deal_is_ignored() -> None:
    node = Node(founds=False)

    assert node.dealer.hear(Deal(2, B, 5, 300, 200), 0.0)
    assert not node.dealer.hear(Deal(2, B, 4, 900, 0), 0.0)
    assert not node.dealer.hear(Deal(1, C, 9, 900, 200), 0.0)
    assert (node.dealer.deal.number, node.dealer.deal.opened, node.dealer.deal.floor) == (5, 300, 200)


def test_in_a_large_run_samples_are_dealt_again_later_as_claims_spread_more_slowly() -> None:
    node = Node()
    node.claims.live = frozenset(NodeId(f"n{index}", 1) for index in range(127))
    node.dealer.open_ahead(0.0)
    node.holdings.held = Ranges()  # given to a node whose claim is still on its way

    node.audit(0, 32)
    assert not node.dealer.dealt_again
    node.audit(32, 33)
    assert node.dealer.dealt_again == SIZE
