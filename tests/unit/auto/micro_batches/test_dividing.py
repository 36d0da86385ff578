"""An unchanged loop's divided steps have one machine's gradient, logs and counters, or else stay whole and say why."""

from __future__ import annotations

import pytest

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from support.accumulating_script import LOSS, PARTS, AccumulatingScript, accumulating_scripts

pytestmark = pytest.mark.extended

accumulating = pytest.fixture(accumulating_scripts)

# Each loop notes a mean loss.
MEANS = {
    "inner loop": """
        for step in range(40):
            total = 0.0
            for micro in range(n):
                loss = loss_of() / n
                total += loss.detach()
                loss.backward()
            optimizer.step()
            note(total), note(loss.item() * n)
        """,
    "first and last micro-batch": """
        for step in range(40):
            ends = []
            for micro in range(1, n + 1):
                if micro == 1: ends.append("first")
                if not micro < n: ends.append("last")
                (loss_of() * 0.125).backward()
            optimizer.step()
            note(3 * (ends == ["first", "last"]))
        """,
    "digits and a list": """
        for step in range(40):
            losses = []
            for _ in range(8):
                loss = loss_of()
                (loss / 8).backward()
                losses.append(loss.item())
            optimizer.step()
            note(sum(losses) / 8), note(sum(losses) / len(losses))
        """,
    "helpers": """
        import itertools
        def learn(batch, parts):
            loss = loss_of(batch) / parts
            loss.backward()
            return loss.item()
        def one_step(batches):
            total = 0
            for batch in itertools.islice(batches, n):
                total += learn(batch, n)
            optimizer.step()
            return total
        batches = itertools.count()
        for step in range(40):
            note(one_step(batches))
        """,
    "modulo": """
        for epoch in range(2):
            total = 0
            for i, batch in enumerate(loader):
                loss = loss_of(batch)
                (loss / n).backward()
                total += loss.item()
                if (i + 1) % n == 0 or i + 1 == len(loader):
                    optimizer.step()
            note(total / (i + 1))
        """,
    "flag and first micro-batch": """
        for epoch in range(2):
            for i, batch in enumerate(loader):
                is_last = i % n == n - 1
                if i % n == 0:
                    total = 0
                loss = loss_of(batch) / n
                loss.backward()
                total += loss.item()
                if is_last:
                    optimizer.step()
                    note(total)
        """,
    "continue and a period": """
        for epoch in range(2):
            total = 0
            for i, batch in enumerate(loader, 1):
                loss = loss_of(batch)
                (loss / n).backward()
                total += loss.item()
                if i % n:
                    continue
                optimizer.step()
                if i // n % 3 == 0:
                    note(total / (3 * n))
                    total = 0
            assert i % n == 0
        """,
    "count that begins again": """
        pending = total = 0
        for epoch in range(2):
            for batch in loader:
                loss = loss_of(batch)
                (loss / n).backward()
                pending += 1
                total += loss.item()
                if pending >= n:
                    optimizer.step()
                    note(total / pending)
                    pending = total = 0
        """,
    "method": """
        class Learner:
            seen, every = 0, n
            def learn(self, batch):
                loss = loss_of(batch)
                (loss / self.every).backward()
                self.seen += 1
                if self.seen % self.every == 0:
                    optimizer.step()
                return loss.item()
        learner = Learner()
        for epoch in range(2):
            for batch in loader:
                note(learner.learn(batch))
        """,
    "function that also evaluates": """
        import torch
        def one_pass(learns):
            total = count = 0
            for i, batch in enumerate(loader):
                loss = loss_of(batch)
                total += loss.item() * len(batch)
                count += len(batch)
                if learns:
                    (loss / n).backward()
                    if (i + 1) % n == 0:
                        optimizer.step()
            return total, count
        for epoch in range(2):
            for learns in (True, False):
                with torch.set_grad_enabled(learns):
                    total, count = one_pass(learns)
                note(total / count)
        """,
    "validation and a count of steps in other branches": """
        step = total = 0
        for epoch in range(2):
            for i, batch in enumerate(loader, 1):
                loss = loss_of(batch) / n
                loss.backward()
                total += loss.item()
                if i % n == 0:
                    optimizer.step()
                    note(total)
                    total = 0
                if i % n == 0:
                    step += 1
                    assert (step % 5 == 0) == (str(step)[-1] in "05")
                    held_out = 0
                    for row in (1, 2):
                        held_out += loss_of(row).item()
                    note(held_out / 2)
                if step >= 45: break
        """,
    "accelerate": """
        from accelerate import Accelerator
        accelerator, total = Accelerator(gradient_accumulation_steps=n, cpu=True), 0
        optimizer, loader = accelerator.prepare(optimizer, loader)
        for epoch in range(2):
            for batch in loader:
                with accelerator.accumulate():
                    loss = loss_of(batch)
                    total += loss.item() / n
                    accelerator.backward(loss)
                    optimizer.step()
                if accelerator.sync_gradients:
                    note(total)
                    total = 0
        accelerator.gradient_state._reset_state(), accelerator.state._reset_state(True)
        """,
}


def assert_weights(script: AccumulatingScript, total: float, parts: tuple[int, ...] = PARTS) -> None:
    assert not script.said
    assert [len(step) for step in script.steps[:13]] == [8, *parts, *parts]
    for step in script.steps:
        assert step == pytest.approx([total / len(step)] * len(step))


@pytest.mark.parametrize("loop", MEANS)
def test_a_divided_step_has_the_mean_gradient_and_the_script_logs_the_mean_loss(accumulating, loop: str) -> None:
    accumulating.run(MEANS[loop], samples=203 * ("loader" in MEANS[loop]))
    assert_weights(accumulating, 1)
    assert {round(float(loss), 4) for loss in accumulating.counted.noted} == {LOSS}


def test_a_summed_loss_has_the_gradient_and_the_count_of_tokens_of_a_whole_step(accumulating) -> None:
    variables = accumulating.run("""
        seen = 0
        for step in range(40):
            tokens = 0
            for micro in range(n):
                batch = [0] * 5
                loss_of(batch).backward()
                tokens += len(batch)
                seen += len(batch)
            script.model.weight.grad /= tokens
            optimizer.step()
            note((tokens, seen))
        """)
    divisors = (2, 2, 1, 1, 8, 4)  # with other parts, the weighted count would be rounded
    assert_weights(accumulating, 8, divisors)
    assert {tokens for tokens, _ in accumulating.counted.noted} == {40}
    assert variables["seen"] >= accumulating.counted.noted[12][1] == 5 * (8 + 2 * sum(divisors))


def test_a_loop_that_steps_at_index_0_keeps_its_periods_in_each_epoch(accumulating) -> None:
    source = """
        for epoch in range(3):
            for i, batch in enumerate(loader):
                (loss_of(batch) / n).backward()
                if i % n == 0:
                    optimizer.step()
                    if i % 80 == 0: note((epoch, i // n))
        """
    accumulating.run(source, samples=200, parts=[2], others=1)
    assert {tuple(step) for step in accumulating.steps[2:]} == {(0.5, 0.5)}
    assert {(epoch, step) for epoch in range(3) for step in (10, 20)} <= set(accumulating.counted.noted)


COUNTED = {
    "steps": """
        for step in range(1, 61):
            for micro in range(n): (loss_of() / n).backward()
            optimizer.step()
            if step % EVERY == 0:
                rate *= 0.5
                note(step)
        """,
    "micro-batches": """
        for i in range(60 * n):
            (loss_of() / n).backward()
            if (i + 1) % n == 0: optimizer.step()
            if (i + 1) % (EVERY * n) == 0:
                rate *= 0.5
                note((i + 1) // n)
        """,
    "micro-batches, counted after the step": """
        i = 0
        while i < 60 * n:
            (loss_of() / n).backward()
            if (i + 1) % n == 0: optimizer.step()
            i += 1
            if i % (EVERY * n) == 0:
                rate *= 0.5
                note(i // n)
        """,
    "tokens in an inner loop": """
        tokens = 0
        while tokens < 60 * n * 16:
            for micro in range(n):
                (loss_of() / n).backward()
                tokens += 16
            optimizer.step()
            if tokens % (EVERY * n * 16) == 0:
                rate *= 0.5
                note(tokens // n // 16)
        """,
}


@pytest.mark.parametrize("loop", COUNTED)
@pytest.mark.parametrize(("others", "parts", "every"), [(1, PARTS, 20), (3, [1], 5), (5, [3], 20)])
def test_a_counter_shows_the_runs_step_and_cuts_the_rate_once_at_each_value(accumulating, loop, others, parts, every):
    source = "\n        rate = 1" + COUNTED[loop].replace("EVERY", str(every))
    accumulating.run(source, others=others, parts=parts, batch_size=8)
    assert accumulating.counted.noted == list(range(every, 61, every))
    assert (1 + others) * sum(map(len, accumulating.steps)) == pytest.approx(60 * 8, abs=24)
    assert all(sum(step) == pytest.approx(1) for step in accumulating.steps)


def inner(*lines: str, before: str = "pass", after: str = "pass") -> str:
    body = "".join(f"        {line}\n" for line in lines)
    return f"for step in range(60):\n    {before}\n    for micro in range(n):\n{body}    {after}\n    optimizer.step()"


OBSTACLES = {
    "the step has prepared": inner("loss_of(rows[micro]).backward()", before="rows = [0] * 8"),
    "`loss_of(next(rows)).backward()`": inner("loss_of(next(rows)).backward()", before="rows = iter(bytes(n))"),
    "`if micro == 0: loss = loss + 1`": inner("loss = loss_of()", "if micro == 0: loss = loss + 1", "loss.backward()"),
    "`loss_of(offset).backward()`": inner("loss_of(offset).backward()", "offset += 16", before="offset = 0"),
    "changes a setting": inner("loss_of().backward()", "optimizer.param_groups[0]['lr'] *= 0.999"),
    "/= len(sizes)` (train.py:7) makes the gradient": inner(
        "loss_of().backward()", "sizes.append(4)", before="sizes = []", after="script.model.bias.grad /= len(sizes)"
    ),
    "9 backward passes do not fit": inner("loss_of().backward()", after="script.model.bias.sum().backward()"),
    "has found no": inner("loss_of().backward()").replace("range(n)", "[0] * n"),
    "makes the loss depend on the position": """
        for i in range(480):
            loss_of(range(480)[i]).backward()
            if i % n == n - 1: optimizer.step()
        """,
    "not as many batches": """
        for batch in loader:
            for _ in range(n): loss_of(batch).backward()
            optimizer.step()
        """,
    "`loss_of(cached, cached[j]).backward()`": """
        cached = []
        for i, batch in enumerate(loader):
            cached.append(batch)
            if (i + 1) % n > 0: continue
            for j in range(n):
                loss_of(cached, cached[j]).backward()
            optimizer.step()
            cached = []
        """,
}


@pytest.mark.parametrize("reason", OBSTACLES)
def test_a_loop_that_is_not_understood_keeps_whole_steps_and_says_why_once(accumulating, reason: str) -> None:
    accumulating.run(OBSTACLES[reason], samples=240 * ("loader" in OBSTACLES[reason]))
    assert {tuple(step) for step in accumulating.steps} == {(1,) * 8}
    assert [reason in line for line in accumulating.said] == [True], accumulating.said


def test_steps_are_whole_again_once_the_script_changes_its_number(accumulating) -> None:
    accumulating.run(inner("(loss_of() / n).backward()", before="n = 8 if step < 30 else 4"), parts=[2])
    assert list(dict.fromkeys(map(tuple, accumulating.steps))) == [(0.125,) * 8, (0.5,) * 2, (0.25,) * 4]
    assert ["changes while" in line for line in accumulating.said] == [True]


def test_a_node_that_is_alone_makes_the_scripts_own_steps(accumulating) -> None:
    accumulating.run(MEANS["modulo"], samples=19, others=0, parts=[8])
    assert accumulating.steps == [[0.125] * 8, [0.125] * 8, [0.125] * 3] * 2


def test_a_step_that_a_scaler_skips_leaves_the_next_ones_as_they_are(accumulating) -> None:
    source = """
        tries = []
        for i in range(40 * n):
            (loss_of() / n).backward()
            if (i + 1) % n == 0:
                tries.append(i)
                if len(tries) != 10: optimizer.step()
        """
    tries = accumulating.run(source, parts=[2], others=3, batch_size=8)["tries"]
    assert accumulating.steps[8:11] == [[0.5] * 2, [0.5] * 4, [0.5] * 2]
    assert {i % 8 for i in tries[11:]} == {7}


def test_a_counter_that_can_repeat_no_value_does_not_end_the_run_early(accumulating) -> None:
    source = inner("(loss_of() / n).backward()", after="if step in range(60): note(step)")
    accumulating.run(source, parts=[1], others=1, batch_size=8)
    assert accumulating.counted.noted == list(range(60))
    assert 2 * sum(map(len, accumulating.steps)) >= (60 - 7) * 8


def test_a_script_that_calls_join_asks_for_its_micro_batches(accumulating) -> None:
    script, counts = accumulating.counted.script, []
    node, script.others = script.join(place=DataParallelRank(0, 2), batch_size=8), 1
    script.header.part = 2
    for _ in node.steps(30):
        counts.append(node.micro_batches(8))
        script.train([0] * counts[-1], counts[-1])
    assert counts == [2] * 58 + [8]
    with pytest.raises(ConfigError, match="1 or more"):
        node.micro_batches(0)
