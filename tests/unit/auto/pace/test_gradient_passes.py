"""A pass that only collects gradients, as for a Fisher matrix, computes all of them, and is no training epoch."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 80, 4, 4
START = f"""
def ahead(loader):
    held = []
    for batch in loader:
        yield from held
        held = [batch]
    yield from held

def collect():
    total = 0.0
    for batch in READ:
        model(batch.float()[:, None]).sum().backward()
        total += model.weight.grad.item()
        optimizer.zero_grad()
    bench._pending.clear()
    note(total)

loader = DataLoader(range({SIZE}), {BATCH}, shuffle=True)
"""
READS = ["loader", "ahead(loader)"]


def on_both_nodes(folder: Path, source: str, read: str, **setting: bool) -> list[Outcome]:
    """Check that both nodes note what plain Python does, and that they share the steps and the rows."""
    source = (START + source).replace("READ", read)
    plain = run_script(folder, source, nodes=0)
    nodes = [run_script(folder, source, index=at, size=SIZE, batch=BATCH, epochs=EPOCHS, **setting) for at in range(2)]
    for node in nodes:
        assert (node.notes, node.steps, node.warnings) == (plain.notes, plain.steps, [])
        assert len(node.rows) == pytest.approx(EPOCHS * SIZE / 2, abs=4 * BATCH)
    assert max(Counter(row for node in nodes for row in node.rows).values()) <= EPOCHS
    return nodes


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("where", ["epoch", "step"])
def test_a_pass_without_a_step_has_the_gradient_of_all_rows(tmp_path: Path, where: str, read: str) -> None:
    source = f"""
for epoch in range({EPOCHS}):
    for index, batch in enumerate(READ):
        train(batch)
        if {where == "step"} and index == 7:
            collect()
    if {where == "epoch"}:
        collect()
"""
    for node in on_both_nodes(tmp_path, source, read):
        assert node.notes == [sum(range(SIZE))] * EPOCHS


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize(("accumulation", "divides"), [(1, False), (4, False), (4, True)])
def test_a_second_loop_trains_from_its_first_step_on(tmp_path: Path, accumulation: int, divides: bool, read) -> None:
    stage = f"""
for epoch in range({EPOCHS // 2}):
    for index, batch in enumerate(READ, 1):
        backward(batch)
        if index % {accumulation} == 0:
            update()
"""
    for node in on_both_nodes(tmp_path, stage + "collect()" + stage, read, divides=divides):
        assert node.samples == len(node.rows)


def test_a_step_inside_the_backward_pass_is_refused_for_that_reason(tmp_path: Path) -> None:
    source = """
    model.weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    for batch in DataLoader(range(8), 4):
        backward(batch)
    """
    with pytest.raises(AssertionError, match="makes its step in a hook of the backward pass"):
        run_script(tmp_path, source, size=8, batch=4, epochs=1)
