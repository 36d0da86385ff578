"""Ordinary sequences around the ends of a run lose no model and fake none: whole nodes, in one process."""

from __future__ import annotations

import pytest
import torch

from lifecycle.memory import carry_out
from lifecycle.plan import Plan, draw, parse, shrink, text_of
from support.seeds import slices

pytestmark = pytest.mark.extended

AT_ONCE = 25
"""Seeds in one test: together they take about ten seconds of a processor."""

KNOWN = {
    "late-start": "a: start samples=400 | wait 2 | b: start samples=400 load=20",
    "late-start-after-drain": "a: start samples=400 | b: start samples=400 load=20 | wait 11 | a: drain",
    "finished-and-started-again": "a: start samples=400 every=300 | finish | a: start samples=400 every=300",
    "trained-longer": "a: start samples=400 every=300 | finish | a: start samples=800 every=300",
    "trained-longer-by-two": "a: start samples=400 every=300 | b: start samples=400 every=300 | finish"
    " | b: start samples=800 every=300 | a: start samples=800 every=300",
    "trained-longer-with-two-targets": "b: start samples=320 | c: start samples=320 every=300 | finish"
    " | c: start samples=960 | wait 0.5 | b: start samples=640",
    "edited-script-with-nothing-to-do": "a: start samples=400 | finish | a: start samples=400 edited=1",
    "another-model": "a: start samples=400 | wait 8 | a: kill | a: start samples=400 width=6",
    "restarted-without-target": "a: start samples=400 | b: start samples=400 | wait 4 | b: kill | b: start",
    "late-after-a-finished-one-replaces-it": "a: start samples=320 load=20 | b: start samples=320 load=10"
    " | c: start samples=320 | finish | c: start samples=320 | b: start samples=320 load=10",
    "back-from-an-old-checkpoint": "a: start samples=640 | b: start samples=640 | wait 4 | a: kill"
    " | a: start samples=640 load=10 | wait 5 | b: drain",
    "alone-after-others-trained": "a: start samples=640 | b: start samples=640 load=20 | wait 10 | b: drain | a: kill"
    " | b: start samples=640",
    "only-the-late-one-has-a-target": "a: start samples=400 load=20 | b: start",
    "a-target-that-the-run-has-passed": "b: start | c: start | wait 15 | a: start samples=160 load=4",
    "full-disk-at-the-end": "a: start samples=400 | wait 8 | a: fill | wait 20 | a: free",
}
"""Sequences that once lost or faked a model, or never ended."""


@pytest.fixture(autouse=True, scope="module")
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.mark.parametrize("text", KNOWN.values(), ids=KNOWN.keys())
def test_a_known_sequence_loses_and_fakes_nothing(text: str) -> None:
    assert_nothing_is_found(parse(text))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", slices(300, AT_ONCE, always=25))
def test_drawn_sequences_lose_and_fake_nothing(first: int) -> None:
    for seed in range(first, first + AT_ONCE):
        assert_nothing_is_found(draw(seed))


def assert_nothing_is_found(plan: Plan) -> None:
    """Carry a plan out; what it finds is told with the shortest plan that still leads there, and its whole log."""
    found = carry_out(plan).findings
    if found:
        kind = found[0].kind
        short = shrink(plan, lambda shorter: any(each.kind == kind for each in carry_out(shorter).findings))
        log = "\n".join(carry_out(short).log)
        pytest.fail(f"{kind}: {found[0].detail}\n{text_of(plan)}\nshorter: {text_of(short)}\n{log}", pytrace=False)
