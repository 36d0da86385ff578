"""A sum over a training pass that is divided by the epoch's length gives one machine's mean, however it is spelled."""

from __future__ import annotations

import textwrap
import warnings
from collections.abc import Callable, Iterator

import pytest

from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)

EPOCHS, SAMPLES, BATCH = 3, 100, 8
"""An epoch has 12 whole batches, and one of 4 samples."""
HEAD = "import math, torch\nfrom tqdm import tqdm\nstored = {'batches': len(loader), 'rows': len(loader.dataset)}\n"


@pytest.fixture
def said() -> Iterator[Callable[[], list[str]]]:
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield lambda: [str(one.message) for one in caught if one.category is RuntimeWarning]


def run(counted: CountedScript, epoch: str, *, others: float = 2, **options: object) -> list[float]:
    """Run the body of a function `one_epoch` in each epoch, and return what it has noted."""
    counted.loader_options = {"batch_size": BATCH, "shuffle": True} | counted.loader_options
    body = textwrap.indent(textwrap.dedent(epoch).strip(), "    ")
    source = f"{HEAD}def one_epoch(self=script):\n{body}\nfor epoch in range({EPOCHS}):\n    one_epoch()\n"
    counted.run(source, others=others, samples=SAMPLES, **options)
    return [float(value) for value in counted.noted]


def test_a_sum_over_the_steps_of_a_range_has_its_mean(counted: CountedScript) -> None:
    body = summing("total = 0", "total += 1.0", "note(total / 40)", "for i in range(40)")
    counted.run(f"for epoch in range(3):\n{textwrap.indent(body, '    ')}\n", others=2)
    assert counted.noted == [1] * 3
    assert counted.steps < 60


def summing(begins: str, adds: str, ends: str, header: str = "for batch in loader") -> str:
    return f"{begins}\n{header}:\n    train()\n    {adds}\n{ends}"


BY_BATCH, BY_ROW = "total += 1.0", "total += 1.0 * len(batch)"

# On one machine, each of these notes 1.
MEANS = {
    "loader": summing("total = 0", BY_BATCH, "note(total / len(loader))"),
    "data": summing("total = 0.0", BY_ROW, "note(total / len(loader.dataset))"),
    "items": summing("sums = {'a': 0.0}", "for key in sums: sums[key] += 1.0", "note(sums['a'] / stored['batches'])"),
    "in each step": summing("total = 0", "total += 1 / len(loader)", "note(total)"),
    "list": summing("losses = []", "losses.append(1.0)", "note(sum(losses) / len(loader))"),
    "whole tensor": summing("total = 0", "total += (batch >= 0).sum()", "note(total.double() / stored['rows'])"),
    "bar": summing(
        "total, bar = 0, tqdm(loader, disable=True)",
        f"{BY_BATCH}; bar.set_postfix(loss=total / (index + 1))",
        "note(total / len(bar))",
        "for index, batch in enumerate(bar)",
    ),
    "read ahead": summing(
        "from support.assigning_daemon import reading_ahead\ntotal = 0",
        BY_ROW,
        "note(total / len(loader.dataset))",
        "for batch in reading_ahead(loader)",
    ),
    "after a validation": """
        total = other = 0
        for batch in loader:
            train()
            total += 1.0
        with torch.no_grad():
            for batch in loader:
                other += 1.0
        total /= len(loader)
        other /= len(loader)
        note(total * other)
        """,
    "one loop for both phases": """
        means = []
        for trains in (True, False):
            total = 0
            with torch.set_grad_enabled(trains):
                for batch in loader:
                    if trains:
                        train()
                    total += 1.0
            means.append(total / len(loader))
        note(math.prod(means))
        """,
    "own counts": summing(
        "total, rows, seen = 0, 0, []",
        f"{BY_ROW}; rows += len(batch); seen.extend(batch)",
        "copy = rows\nnote((total / rows) * (total / len(seen)) * (total / copy))",
    ),
}


@pytest.mark.parametrize("form", MEANS)
def test_a_mean_over_a_shared_pass_is_that_of_one_machine(counted: CountedScript, said, form: str) -> None:
    *means, last = run(counted, MEANS[form])
    assert means == pytest.approx([1] * (EPOCHS - 1))
    # The run's last batch must be real if rows are left, and a wrapper fetches it before that is known.
    with_whole_batch = 1 + (-SAMPLES % BATCH) / SAMPLES if form == "read ahead" else 1
    assert last in (pytest.approx(1), pytest.approx(with_whole_batch))
    assert counted.steps < 6 * EPOCHS
    assert said() == counted.warnings == []


def test_the_samples_that_one_machine_drops_lower_the_mean_as_they_do_there(counted: CountedScript) -> None:
    counted.loader_options = {"drop_last": True}
    assert run(counted, MEANS["data"]) == pytest.approx([0.96] * EPOCHS)


@pytest.mark.parametrize("others", [0, 2])
def test_skipped_epochs_and_the_rest_of_an_epoch_have_a_mean_of_the_usual_size(counted, others: int) -> None:
    assert run(counted, MEANS["data"], others=others, before=SAMPLES + 5 * BATCH) == pytest.approx([1] * EPOCHS)


@pytest.mark.parametrize("others", [0, 2])
def test_a_pass_that_the_script_cuts_short_is_divided_as_on_one_machine(counted, others: int) -> None:
    epoch = summing("total = 0", f"{BY_BATCH}\n    if total == 2: break", "note(total / len(loader))")
    assert run(counted, epoch, others=others)[0] == 2 / 13


def test_a_pass_that_ends_by_break_at_the_runs_last_step_is_whole_too(counted: CountedScript) -> None:
    source = """
        done = 0
        for epoch in range(3):
            total = 0
            for batch in loader:
                train()
                total += 1.0
                done += 1
                if done >= 90:
                    break
            note(total / len(loader))
        """
    counted.run(source, others=1, samples=30, target=90)
    assert counted.noted == pytest.approx([1] * 3)
    assert counted.steps < 60
