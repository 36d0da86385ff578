"""However a script fetches its batches, a copy gets a dry iteration, and a loaded batch a real one."""

from __future__ import annotations

import itertools

import pytest

from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)

HEAD = """
import torch
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.assigning_daemon import reading_ahead

def cycle(wrapper=iter):
    while True:
        yield from wrapper(loader)

def forward(batch):
    return script.model(batch.float()).sum()

def backward(loss, batch):
    loss.backward()
    note((batch.item(), ITERATIONS.backward_weight))
"""
ACROSS_PASSES = {
    "a fetch before each backward pass": """
batches = cycle()
following = next(batches)
for step in range(100):
    loss = forward(batch := following)
    following = next(batches)
    backward(loss, batch)
    update()
""",
    "likewise, through a wrapper": """
def cycle():
    while True:
        yield from reading_ahead(loader)
batches = cycle()
following = next(batches)
for step in range(100):
    loss = forward(batch := following)
    following = next(batches)
    backward(loss, batch)
    update()
""",
    "a wrapper around an endless generator": """
batches = reading_ahead(cycle())
for step in range(50):
    for _ in range(2):
        backward(forward(batch := next(batches)), batch)
    update()
""",
    "whole steps from an endless generator": """
batches = cycle()
for step in range(40):
    for batch in [next(batches) for _ in range(3)]:
        backward(forward(batch), batch)
    update()
""",
}


@pytest.mark.parametrize("source", ACROSS_PASSES.values(), ids=ACROSS_PASSES)
def test_a_script_may_read_ahead_into_its_next_pass(counted: CountedScript, source: str) -> None:
    counted.run(HEAD + source, samples=17, others=1)
    assert_only_copies_are_dry(counted)


EARLY_FETCHES = {
    "before both backward passes": "following = next(batches); critic(batch); backward(loss, batch)",
    "between them": "critic(batch); following = next(batches); backward(loss, batch)",
    "between them, after a call": "critic(batch); forward(batch); following = next(batches); backward(loss, batch)",
    "between them, before a call": "critic(batch); following = next(batches); backward(forward(batch), batch)",
    "after them": "critic(batch); backward(loss, batch); following = next(batches)",
    "after the only one": "backward(loss, batch); following = next(batches)",
    "with a rare second one": "following = next(batches); backward(loss, batch); step % 7 == 6 and critic(batch)",
}


@pytest.mark.parametrize("micro_batches", [1, 3])
@pytest.mark.parametrize("wrapper", ["cycle()", "reading_ahead(cycle())", "cycle(reading_ahead)"])
@pytest.mark.parametrize("lines", EARLY_FETCHES.values(), ids=EARLY_FETCHES)
def test_a_script_may_fetch_anywhere_in_the_iteration_before(counted, lines: str, wrapper: str, micro_batches) -> None:
    source = f"""
critics = []
def critic(batch):
    forward(batch).backward()
    critics.append((len(noted), ITERATIONS.backward_weight))

batches, noted = {wrapper}, note.__self__.noted
following = next(batches)
for step in range(60):
    for _ in range({micro_batches}):
        loss = forward(batch := following)
        {lines}
    update()
"""
    critics = counted.run(HEAD + source, samples=17, others=1)["critics"]
    assert_only_copies_are_dry(counted)
    is_second = "step % 7" in lines
    assert [weight for _, weight in critics] == [counted.noted[at - is_second][1] for at, _ in critics]


def test_a_script_may_skip_batches_of_a_wrapper(counted: CountedScript) -> None:
    source = """
for epoch in range(6):
    for index, batch in enumerate(reading_ahead(loader)):
        if index in (8, 15, 16):
            note((batch.item(), None))
            continue
        backward(forward(batch), batch)
        update()
"""
    counted.run(HEAD + source, samples=17, others=1)
    assert_only_copies_are_dry(counted)


def assert_only_copies_are_dry(counted: CountedScript) -> None:
    before_finish = counted.noted[: -len(counted.noted_after_finish) or None]
    kinds = [(row == last_row, weight) for (last_row, _), (row, weight) in itertools.pairwise(before_finish)]
    assert {kind for kind in kinds if kind[1] is not None} == {(True, 0), (False, 1)}, counted.noted
