"""The mean of a plain loop's divided gradients is the whole one. Or else its steps stay whole, and a line says why."""

from __future__ import annotations

import statistics

import pytest
import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from support.accumulating_script import WHOLE, AccumulatingScript, accumulating_scripts
from support.counted_script import counted_scripts

accumulating = pytest.fixture(accumulating_scripts)
counted = pytest.fixture(counted_scripts)

STEPS = 120


def inner(*body: str, before: str = "pass", after: str = "optimizer.step()") -> str:
    """Return a loop without a loader."""
    lines = [f"for step in range({STEPS}):", f"    {before}", "    for place in range(n):"]
    return "\n".join([*lines, *(f"        {line}" for line in body), f"    {after}", "    optimizer.zero_grad()"])


def modulo(*body: str, epochs: int = 1, batches: str = "loader", ends: str = "place == n - 1") -> str:
    """Return a loop over the loader."""
    lines = [f"for epoch in range({epochs}):", f"    for i, x in enumerate({batches}):", "        place = i % n"]
    step = f"if {ends}: optimizer.step(), optimizer.zero_grad()"
    return "\n".join([*lines, *(f"        {line}" for line in (*body, step))])


MEAN = "(model(x)[place] / n).backward()"
DRAWN = "x = torch.rand(2)"

# Each loop with the size of its data set. Under plain Python, each place has the weight 1 / n.
MEANS = {
    "inner loop": (inner(DRAWN, MEAN), 0),
    "slices of a data set": (
        "data = torch.rand(500)\n" + inner("x = data[random.randrange(400) :][:2]", MEAN),
        0,
    ),
    "next batch before the backward pass": (
        DRAWN + "\n" + inner("loss = model(x)[place] / n", DRAWN, "loss.backward()"),
        0,
    ),
    "scaler": (
        "scaler = torch.amp.GradScaler('cpu')\n"
        + inner(DRAWN, "scaler.scale(model(x)[place] / n).backward()", after="scaler.step(optimizer), scaler.update()"),
        0,
    ),
    "modulo": (modulo(MEAN), STEPS * WHOLE),
    "short epochs": (modulo(MEAN, epochs=STEPS // 3), 3 * WHOLE),
    "a wrapper that reads ahead": (
        "from support.assigning_daemon import reading_ahead\n"
        + modulo(MEAN, epochs=4, batches="reading_ahead(loader)"),
        STEPS // 4 * WHOLE,
    ),
    "a whole step fetched ahead": (
        """
        for epoch in range(4):
            batches = iter(loader)
            while fetched := list(itertools.islice(batches, n)):
                for place, x in enumerate(fetched):
                    (model(x)[place] / n).backward()
                optimizer.step()
                optimizer.zero_grad()
        """,
        STEPS // 4 * WHOLE,
    ),
    "steps across epochs": (
        "count = itertools.count()\n" + modulo("place = next(count) % n", MEAN, epochs=8),
        STEPS + 3,
    ),
    "two backward passes": (
        modulo("loss = model(x)[place] / n", "(loss / 4).backward(retain_graph=True)", "(0.75 * loss).backward()"),
        STEPS * WHOLE,
    ),
}


def mean_gradient(script: AccumulatingScript) -> list[float]:
    return torch.stack(script.gradients).mean(0).tolist()


@pytest.mark.parametrize("loop", MEANS)
def test_each_place_has_its_weight_as_a_mean_and_each_step_has_their_sum(accumulating, loop: str) -> None:
    source, samples = MEANS[loop]
    accumulating.run(source, samples=samples, batch_size=1 if samples else WHOLE)
    passes = 2 if loop == "two backward passes" else 1
    assert statistics.median(accumulating.parts) <= 3 * passes, accumulating.parts
    assert [gradient.sum().item() for gradient in accumulating.gradients] == pytest.approx(
        [1] * len(accumulating.parts)
    )
    assert mean_gradient(accumulating) == pytest.approx([1 / WHOLE] * WHOLE, rel=0.2)
    assert not accumulating.said


def test_weights_that_depend_on_the_place_keep_their_mean(accumulating) -> None:
    accumulating.run(modulo("(model(x)[place] * place).backward()"), samples=STEPS * WHOLE, part=2)
    assert statistics.median(accumulating.parts) == 2
    assert mean_gradient(accumulating) == pytest.approx(range(WHOLE), rel=0.05)


@pytest.mark.parametrize("is_counted_ahead", [False, True])
def test_a_gradient_that_is_divided_by_the_steps_tokens_keeps_its_mean(accumulating, is_counted_ahead: bool) -> None:
    source = f"""
        batches = iter(loader)
        for step in range({STEPS}):
            group, tokens = itertools.islice(batches, n), 0
            for place, x in enumerate(list(group) if {is_counted_ahead} else group):
                count = 10 + int(x) * 7 % 11
                (model(x)[place] * count).backward()
                tokens += count
            model.weight.grad /= tokens
            optimizer.step()
            optimizer.zero_grad()
        """
    accumulating.run(source, samples=STEPS * WHOLE)
    assert statistics.median(accumulating.parts) <= 3
    assert sum(mean_gradient(accumulating)) == pytest.approx(1, rel=0.04)


def test_a_short_last_group_is_a_whole_step(accumulating) -> None:
    body = "size = min(n, len(loader) - i // n * n)", "(model(x)[place] / size).backward()"
    accumulating.run(modulo(*body, epochs=10, ends="place == size - 1"), samples=12 * WHOLE + 3)
    assert statistics.median(accumulating.parts) <= 3
    assert [gradient.sum().item() for gradient in accumulating.gradients] == pytest.approx(
        [1] * len(accumulating.parts)
    )
    assert not accumulating.said


def test_the_steps_follow_a_mean_part_and_the_script_logs_the_mean_loss(accumulating) -> None:
    source = inner(DRAWN, "loss = model(x)[place] / n", "loss.backward()", "total += loss.item()", before="total = 0")
    accumulating.run(source + "\n    note(total)", part=2.25, batch_size=WHOLE)
    assert statistics.mean(accumulating.parts[5:-5]) == pytest.approx(2.25, abs=0.02)
    assert accumulating.counted.noted == [1] * STEPS


def test_larger_parts_let_the_run_keep_up_if_the_other_nodes_are_slower_than_the_daemon_expects(accumulating) -> None:
    accumulating.run(inner(DRAWN, MEAN), part=2, others=1, batch_size=WHOLE)
    assert statistics.median(accumulating.parts) == 4
    assert 2 * sum(accumulating.parts) >= (STEPS - 3) * WHOLE


OBSTACLES = {
    "pieces of a loader's batch": (
        modulo("for place in range(n): " + MEAN, ends="True"),
        STEPS,
        "pieces of one batch",
    ),
    "pieces that share memory": (
        inner("x = batch[2 * place :][:2]", MEAN, before="batch = torch.full([2 * n], step)"),
        0,
        "pieces of one batch",
    ),
    "batches that are drawn at once": (
        inner("x = drawn[place]", MEAN, before="drawn = [torch.rand(2) for _ in range(n)]"),
        0,
        "pieces of one batch",
    ),
    "another call in the last micro-batch": (
        "other = torch.nn.Identity()\n" + inner(DRAWN, "x = other(x) if place == n - 1 else x", MEAN),
        0,
        "different calls",
    ),
    "clipping after each micro-batch": (
        inner(DRAWN, MEAN, "torch.nn.utils.clip_grad_norm_(model.parameters(), 100)"),
        0,
        "changes the gradients",
    ),
    "two batches for a backward pass": (
        modulo("place //= 2", "if i % 2: (model(x)[[place, place + 4]].sum() / n).backward()", ends="i % n == n - 1"),
        STEPS * WHOLE,
        "4 backward passes for 8 batches",
    ),
}


@pytest.mark.parametrize("loop", OBSTACLES)
def test_steps_that_cannot_be_divided_stay_whole_and_one_line_says_why(accumulating, loop: str) -> None:
    source, samples, reason = OBSTACLES[loop]
    accumulating.run(source, samples=samples, others=1, batch_size=1 if samples else WHOLE)
    assert {tuple(gradient.tolist()) for gradient in accumulating.gradients} == {(1 / WHOLE,) * WHOLE}
    assert [reason in line for line in accumulating.said] == [True], accumulating.said


def test_a_script_that_changes_its_number_of_micro_batches_is_divided_again(accumulating) -> None:
    accumulating.run(inner(DRAWN, MEAN, before="n = 8 if step < 60 else 4"), part=2, others=3, batch_size=WHOLE)
    assert {round(gradient.sum().item(), 4) for gradient in accumulating.gradients[-10:]} == {1}
    assert 2 in accumulating.parts[-10:]


def test_a_step_that_a_scaler_skips_leaves_the_next_ones_as_they_are(accumulating) -> None:
    scaled = "scaler.scale(model(x)[place] / n * (torch.inf if step % 10 == 9 else 1)).backward()"
    source = inner(DRAWN, scaled, after="scaler.step(optimizer), scaler.update()")
    accumulating.run("scaler = torch.amp.GradScaler('cpu')\n" + source, batch_size=WHOLE)
    assert statistics.median(accumulating.parts) <= 3
    assert {round(gradient.sum().item(), 4) for gradient in accumulating.gradients} == {1}


def test_a_node_that_is_alone_makes_the_scripts_own_steps(accumulating) -> None:
    accumulating.run(modulo(MEAN, epochs=2, ends="place == n - 1 or i == 18"), samples=19, others=0, part=WHOLE)
    assert accumulating.parts == [8, 8, 3] * 2


def test_a_script_that_calls_join_asks_for_its_micro_batches(counted) -> None:
    script, counts = counted.script, []
    node, script.others = script.join(place=DataParallelRank(0, 2), batch_size=8), 1
    script.header.divides, script.header.part = 1, 2
    for _ in node.steps(30):
        counts.append(node.micro_batches(8))
        script.train([0] * counts[-1], counts[-1])
    assert counts == [2] * 58 + [8]
    assert not script.header.has_fixed_steps
    with pytest.raises(ConfigError, match="1 or more"):
        node.micro_batches(0)
