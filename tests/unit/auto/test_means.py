"""A sum over a training pass that is divided by the epoch's length gives one machine's mean, or else a warning."""

from __future__ import annotations

import sys
import textwrap
import warnings
from collections.abc import Callable, Iterator

import pytest

from adpsgd_node.auto.counters import rewriting
from support.accumulating_script import LOSS, AccumulatingScript, accumulating_scripts
from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)
accumulating = pytest.fixture(accumulating_scripts)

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


@pytest.mark.parametrize(
    ("numbers", "adds", "divisor"),
    [
        ("range(len(rows))", 1, "len(rows)"),
        ("range(0, 10 * len(rows), 10)", 10, "(10 * len(rows))"),
        ("range(0, 10 * len(rows), 10)", 1, "len(rows)"),
    ],
)
def test_a_sum_over_a_loop_whose_variable_follows_the_run_has_its_mean(counted, numbers, adds, divisor):
    body = summing(
        "total = own = 0", f"total += {adds}.0; own += 1.0", f"note(total / {divisor})", f"for i in {numbers}"
    )
    body += "\nnote(own / 1000)"
    counted.run(f"rows = range(40)\nfor epoch in range(3):\n{textwrap.indent(body, '    ')}\n", others=2)
    assert counted.noted[::2] == pytest.approx([1] * 3)
    assert counted.noted[3] < 0.03, "other nodes have made steps, and another divisor stays as it is"


def summing(begins: str, adds: str, ends: str, header: str = "for batch in loader") -> str:
    return f"{begins}\n{header}:\n    train()\n    {adds}\n{ends}"


BY_BATCH, BY_ROW = "total += 1.0", "total += 1.0 * len(batch)"

# On one machine, each of these notes 1.
MEANS = {
    "loader": summing("total = 0", BY_BATCH, "note(total / len(loader))"),
    "data": summing("total = 0.0", BY_ROW, "note(total / len(loader.dataset))"),
    "sampler": summing("total: float = 0", BY_ROW, "note(total / len(loader.sampler))"),
    "in place": summing("total = 0", "total = total + 1.0", "total /= len(loader)\nnote(total)"),
    "percent": summing("total, other = 0, 1", "total += len(batch)", "note(100. * total / len(loader.dataset) / 100)"),
    "stored before": summing("other = total = 0", BY_ROW, "note(total / stored['rows'])"),
    "stored after": summing("total = 0", BY_BATCH, "length = len(loader)\nnote(total / length)"),
    "digits": summing("total = 0", BY_ROW, "note(total / 100)"),
    "guarded": summing("total = 0", BY_BATCH, "note(total / max(1, float(len(loader))))"),
    "product": summing("total = 0", "total += 3.0", "note(total / (3 * len(loader)))"),
    "text": summing("total = 0", BY_BATCH, "note(f'{total / len(loader):.6f}')"),
    "tuple": summing("total = 0", BY_BATCH, "mean, _ = total / len(loader), 5 / len(loader)\nnote(mean)"),
    "tensor": summing("total = torch.tensor(0.0).to('cpu')", BY_BATCH, "note(total.item() / len(loader))"),
    "tensor in place": summing("total = torch.zeros(1)", "total.add_(1)", "total /= len(loader)\nnote(total)"),
    "whole tensor": summing("total = 0", "total += (batch >= 0).sum()", "note(total.double() / stored['rows'])"),
    "converted": summing("total = torch.zeros(())", BY_BATCH, "number = float(total)\nnote(number / len(loader))"),
    "two sums": summing("total = other = 0", "total += 0.25; other += 0.75", "note((total + other) / len(loader))"),
    "attribute": summing("self.total = 0", "self.total += 1.0", "note(self.total / len(loader))"),
    "item": summing("sums = {'a': 0.0, 'b': 0.0}", "sums['a'] += 1.0", "note(sums['a'] / len(loader))"),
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
    "only if tracked": """
        if stored:
            total = 0
        for batch in loader:
            train()
            if stored:
                total += 1.0
        if stored:
            note(total / len(loader))
        """,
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
    "no sum": summing("total = 13", "pass", "note(total / len(loader))"),
}


@pytest.mark.parametrize("form", MEANS)
def test_a_mean_over_a_shared_pass_is_that_of_one_machine(counted: CountedScript, said, form: str) -> None:
    assert run(counted, MEANS[form]) == pytest.approx([1] * EPOCHS)
    assert counted.steps < 6 * EPOCHS
    assert said() == counted.warnings == []


def test_a_count_that_equals_the_loaders_length_by_chance_is_not_scaled(counted: CountedScript) -> None:
    counted.loader_options = {"batch_size": 10}
    assert run(counted, MEANS["own counts"], others=9, target=EPOCHS * SAMPLES) == [1] * EPOCHS
    assert counted.steps == EPOCHS


def test_the_samples_that_one_machine_drops_lower_the_mean_as_they_do_there(counted: CountedScript) -> None:
    counted.loader_options = {"drop_last": True}
    assert run(counted, MEANS["data"]) == pytest.approx([0.96] * EPOCHS)


@pytest.mark.parametrize("others", [0, 2])
def test_skipped_epochs_and_the_rest_of_an_epoch_have_a_mean_of_the_usual_size(counted, others: int) -> None:
    assert run(counted, MEANS["data"], others=others, before=SAMPLES + 5 * BATCH) == pytest.approx([1] * EPOCHS)


@pytest.mark.filterwarnings("ignore:the script has left its loop in the middle of an epoch")
@pytest.mark.parametrize("others", [0, 2])
def test_a_pass_that_the_script_cuts_short_is_divided_as_on_one_machine(counted, others: int) -> None:
    epoch = summing("total = 0", f"{BY_BATCH}\n    if total == 2: break", "note(total / len(loader))")
    assert run(counted, epoch, others=others)[0] == 2 / 13


def test_a_pass_that_ends_by_break_at_the_runs_last_step_is_scaled_too(counted: CountedScript) -> None:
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
    counted.run(source, others=1, samples=30, counter=("done",), target=90)
    assert counted.noted == pytest.approx([1] * 3)
    assert counted.steps < 60


def test_a_lone_node_divides_by_the_very_same_number(counted: CountedScript) -> None:
    epoch = summing("total = 0", "total += 0.1 * len(batch)", "note(total / len(loader)), note(total / 100)")
    total = sum([0.1 * BATCH] * 12 + [0.1 * 4])
    assert run(counted, epoch, others=0) == [total / 13, total / 100] * EPOCHS


# The last line of each is too small.
OTHER_FORMS = {
    "begins elsewhere": summing("total = 1", BY_BATCH, "note(total / len(loader))"),
    "not always set back": summing(
        "if not epoch: self.total = 0", "self.total += 1.0", "note(self.total / 13 / len(loader))"
    ),
    "set back in the pass": summing(
        "total = 0", f"{BY_BATCH}\n    if total > 99: total = 0", "note(total / len(loader))"
    ),
    "moving average": summing("total = 0", "total += 0.1 * (1 - total)", "note(total / len(loader))"),
    "root": summing("total = 0", BY_BATCH, "note(math.sqrt(total) / len(loader))"),
    "changed": summing("total = 0", BY_BATCH, "total += 1\nnote(total / len(loader))"),
    "list": summing("losses = []", "losses.append(1.0)", "note(sum(losses) / len(loader))"),
    "beside a right one": summing(
        "total, losses = 0, []",
        f"{BY_BATCH}; losses.append(1.0)",
        "total /= len(loader)\nnote(sum(losses) / len(loader))",
    ),
}


@pytest.mark.parametrize("form", OTHER_FORMS)
def test_other_forms_stay_as_they_are_and_get_a_warning(counted: CountedScript, said, form: str) -> None:
    assert max(run(counted, OTHER_FORMS[form])) < 0.85
    (warning,) = said()
    assert f"a mean over an epoch is too small (`{OTHER_FORMS[form].splitlines()[-1]}`" in warning


def test_without_rewriting_the_usual_form_gets_the_warning_too(counted: CountedScript, said) -> None:
    assert max(run(counted, MEANS["loader"], counter=("none",))) < 0.85
    assert ["a mean over an epoch" in text for text in said()] == [True]


def test_nothing_is_added_to_the_steps(tmp_path) -> None:
    def calls_in_each_round(ends: str) -> int:
        source = summing("total = 0", BY_BATCH, ends, "for batch in batches")
        code, calls = rewriting.rewritten(source.encode(), str(tmp_path / "train.py"), "__main__"), []
        for rounds in (10, 20):
            calls.append(0)
            sys.setprofile(lambda *_: calls.append(calls.pop() + 1))
            try:
                exec(code, {"batches": [0] * rounds, "train": lambda: None})
            finally:
                sys.setprofile(None)
        return calls[1] - calls[0]

    assert calls_in_each_round("total / len(batches)") == calls_in_each_round("total")


ACCUMULATING = """
    rows, batches = len(loader.dataset), len(loader)
    for epoch in range(3):
        by_loader = by_stored = by_rows = right = by_steps = of_step = 0
        for i, batch in enumerate(loader):
            loss = loss_of(batch)
            (loss / n).backward()
            by_loader += loss.item()
            by_stored += loss.item()
            by_rows += loss.item() * len(batch)
            right += (batch >= 0).sum().item()
            of_step += loss.item()
            if (i + 1) % n == 0:
                optimizer.step()
                by_steps += of_step
                of_step = 0
        note(by_loader / len(loader)), note(by_stored / batches), note(by_rows / rows)
        note(3 * right / rows), note(by_steps / len(loader)), note(by_steps / (len(loader) // n * n))
    """


@pytest.mark.extended
@pytest.mark.parametrize("parts", [(8,), (2,), (2, 4, 1, 1, 8)], ids=["whole", "divided", "changing"])
def test_sums_with_and_without_the_weights_of_divided_steps_give_the_mean(
    accumulating: AccumulatingScript, said, parts: tuple[int, ...]
) -> None:
    accumulating.run(ACCUMULATING, parts=parts, samples=240)
    assert {len(step) for step in accumulating.steps} >= set(parts)
    assert accumulating.counted.noted == pytest.approx([LOSS] * 18)
    assert said() == accumulating.said == []
