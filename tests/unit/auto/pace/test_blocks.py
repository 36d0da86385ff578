"""Short steps are planned in blocks, of which only the last real step is remembered."""

from __future__ import annotations

import itertools
from collections import Counter
from pathlib import Path

import pytest

from support.watched_script import run_script

pytestmark = pytest.mark.extended

SIZE, EPOCHS = 600, 3
STEPS = SIZE * EPOCHS
SCRIPT = """
from adpsgd_node.trainer import iteration_scheduler
from adpsgd_node.core.loop import pace
from adpsgd_node.trainer.dry.iterations import ITERATIONS
iteration_scheduler.BLOCK_S = pace.BLOCK_S = 1000.0  # so that the machine's speed does not matter

def ahead(loader):
    held = []
    for batch in loader:
        yield from held
        held = [batch]
    yield from held

loader = DataLoader(range({size}), 1, shuffle=True)
for epoch in range({epochs}):
    for rows in {read}:
        backward(rows)
        note([ITERATIONS.is_dry, ITERATIONS.calls.remembers if ITERATIONS.is_on else False, model.bias.grad.item()])
        update()
"""


@pytest.mark.parametrize("read", ["loader", "ahead(loader)"])
def test_dry_steps_repeat_the_end_of_a_block(tmp_path: Path, read: str) -> None:
    source = SCRIPT.format(size=SIZE, epochs=EPOCHS, read=read)
    outcome = run_script(tmp_path, source, size=SIZE, epochs=EPOCHS)
    assert (outcome.steps, outcome.warnings) == (STEPS, [])
    assert len(outcome.rows) == pytest.approx(STEPS / 2, abs=2 * EPOCHS)
    assert outcome.forwards <= len(outcome.rows) + 4 * EPOCHS, "no dry step is computed"
    assert {gradient for _, _, gradient in outcome.notes} == {1.0}

    late = outcome.notes[SIZE:]
    remembered = [remembers for is_dry, remembers, _ in late if not is_dry]
    assert sum(remembered) < len(remembered) / 2
    assert max(len(list(block)) for is_dry, block in itertools.groupby(note[0] for note in late) if not is_dry) < 60
    for period in (2, 3, 4):
        real = Counter(step % period for step, (is_dry, _, _) in enumerate(late) if not is_dry)
        assert min(real.values()) > 0.7 * len(remembered) / period, "periodic work gets its share of real steps"


COUNTING = """
import statistics, sys
from adpsgd_node.trainer import iteration_scheduler
from adpsgd_node.core.loop import pace
from adpsgd_node.trainer.dry.iterations import ITERATIONS
iteration_scheduler.BLOCK_S = pace.BLOCK_S = 1000.0

def count(frame, event, argument):
    global calls
    calls += event in ("call", "c_call")

calls, counts = 0, ([], [])
for step, rows in enumerate(DataLoader(torch.ones(3000, 1), 1, shuffle=True)):
    optimizer.zero_grad()
    model(rows).mean().backward()
    is_dry = ITERATIONS.is_dry
    optimizer.step()
    sys.setprofile(None)
    counts[is_dry].extend([calls] if calls else [])
    bench.stepped(has_changed_model=False)
    calls = 0
    sys.setprofile(count if 2000 <= step < 2300 else None)
for of_kind in counts:
    note(statistics.median_high(of_kind or [0]))
"""
MOST_ADDED_TO_REAL, MOST_ADDED_TO_DRY = 185, 135


def test_a_node_beside_another_adds_few_calls_to_real_and_dry_steps(tmp_path: Path) -> None:
    plain, _ = run_script(tmp_path, COUNTING, nodes=0).notes
    real, dry = run_script(tmp_path, COUNTING, size=3000, epochs=1).notes
    assert 0 < real - plain <= MOST_ADDED_TO_REAL
    assert 0 < dry <= plain + MOST_ADDED_TO_DRY


HABITS = """
from adpsgd_node.trainer import iteration_scheduler
from adpsgd_node.core.loop import pace
from adpsgd_node.trainer.dry.iterations import ITERATIONS
iteration_scheduler.BLOCK_S = pace.BLOCK_S = 1000.0

loader, inside = DataLoader(range({size}), 3, shuffle=True), 0
for epoch in range({epochs}):
    seen = 0
    for step, rows in enumerate(loader):
        seen += len(rows)
        inside += ITERATIONS.in_block
        {before}
        backward(rows)
        update()
        {after}
    note([step, seen])
note(inside)
"""


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("pass", "pass"),
        ("pass", "if step % 37 == 0: next(iter(DataLoader(range(9), 3)))"),
        ("if step % 41 == 0: torch.no_grad()(model.eval())(torch.ones(1, 1)); model.train()", "pass"),
    ],
    ids=["usual", "looks at other data", "validates"],
)
def test_blocks_keep_the_batches_and_rows_of_each_pass(tmp_path: Path, nodes: int, before: str, after: str) -> None:
    size = 1501  # the last batch is short
    source = HABITS.format(size=size, epochs=2, before=before, after=after)
    outcome = run_script(tmp_path, source, nodes=nodes, size=size, batch=3, epochs=2)
    *passes, inside = outcome.notes
    assert (outcome.steps, outcome.warnings, passes) == (2 * 501, [], [[500, size]] * 2)
    assert inside > 300
    if nodes == 1:
        assert sorted(outcome.rows) == sorted([*range(size)] * 2)
