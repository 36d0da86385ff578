"""The run remembers enough spans of epochs to name a node that has had those which another has missed."""

from __future__ import annotations

import functools
import itertools

from adpsgd_node.core.run.epoch_spans import MAX_SPANS, EpochSpan, best_witness, longest_of
from adpsgd_node.core.run.run_state import RunState

FOUNDER = EpochSpan(0, 14, "a")


def test_the_order_in_which_spans_are_heard_does_not_matter() -> None:
    spans = [EpochSpan(0, 3, "b"), FOUNDER, *(EpochSpan(first, 90, "c") for first in range(10, 10 + MAX_SPANS))]
    states = [RunState(had=(span,)) for span in spans]
    merged = {functools.reduce(RunState.merge, order).had for order in itertools.permutations(states)}
    assert merged == {longest_of(spans)} == {tuple(spans[1:-1])}


def test_the_witness_is_another_node_with_most_of_the_missed_epochs() -> None:
    spans = [FOUNDER, EpochSpan(8, 90, "late"), EpochSpan(20, 90, "own")]
    assert best_witness(spans, [range(20)], "own") == FOUNDER
    assert best_witness(spans, [range(9, 11)], "own") == spans[1]
    assert best_witness(spans, [range(2), range(30, 40)], "late") == spans[2]
    assert best_witness(spans, [range(3)], "a") is None
