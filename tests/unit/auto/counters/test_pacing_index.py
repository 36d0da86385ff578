"""A counter whose growth decides when the optimizer steps follows the run, and the steps keep their micro-batches."""

from __future__ import annotations

import itertools
import random

import pytest

from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

WARM_UP = """
    class Bar:
        def __init__(self, items):
            self.items = items
        def __iter__(self):
            yield from self.items

    mark, taken = -1, []
    for epoch in range(3):
        for i, batch in HEADER:
            seen = i + 200 * epoch
            wanted = min(4, 1 + seen // 100)
            optimizer.param_groups[0]["lr"] = 1.0 + seen
            backward()
            taken.append(batch)
            if seen - mark >= wanted:
                note((script.header.global_samples, seen, len(taken), wanted))
                update()
                mark = seen
                taken.clear()
    """


def train_with_gain(script, samples_of_others) -> None:
    """Let each sample count 0.6. samples_of_others: returns the other nodes' samples, given those of this node."""
    step = script.step

    def weighted_step() -> None:
        run = script.header
        run.weight, run.rate_factor = 0.6, 1.2
        step()
        others = samples_of_others(run.samples)
        run.global_samples = run.samples + others
        run.weighted_samples = run.samples - run.extra_samples + int(0.6 * others)

    script.step = weighted_step


@pytest.mark.parametrize("header", ["enumerate(loader)", "Bar(enumerate(loader))"])
def test_an_index_shows_the_runs_batch_while_the_accumulation_grows(counted: CountedScript, header: str) -> None:
    counted.run(WARM_UP.replace("HEADER", header), samples=200, counter=("i",))
    assert not counted.warnings
    assert max(abs(run - seen) for run, seen, _, _ in counted.noted) <= 12
    assert counted.noted[-1][1] > 580
    # Only a new pass, or a jump to a higher accumulation, may change a step.
    assert sum(taken != wanted for _, _, taken, wanted in counted.noted) <= 5


@pytest.mark.parametrize("header", ["enumerate(loader)", "Bar(enumerate(loader))"])
def test_an_index_stays_with_the_run_when_the_other_node_pauses(counted: CountedScript, header: str) -> None:
    train_with_gain(script := counted.script, lambda own: min(own, 100))
    source = WARM_UP.replace("HEADER", header).replace("global_samples", "weighted_samples")
    source = "    script.assign((0, 1000))" + source
    counted.run(source.replace("len(taken), wanted", "i, wanted"), samples=200, counter=("i",))
    assert max(index for _, _, index, _ in counted.noted) < 200
    assert max(seen - run - wanted for run, seen, _, wanted in counted.noted) <= 1
    assert script.header.extra_samples > 30


@pytest.mark.parametrize("header", ["enumerate(loader)", "Bar(enumerate(loader))"])
@pytest.mark.parametrize("meanwhile", [60, 190, 260])
def test_an_index_begins_its_pass_at_the_runs_batch_after_a_slow_validation(
    counted: CountedScript, header: str, meanwhile: int
) -> None:
    validation = f"""    if epoch == 0:
            script.let_others_train({meanwhile})
    """
    source = WARM_UP.replace("HEADER", header).replace("len(taken), wanted", "i, script.header.samples")
    counted.run(source + validation, samples=200, counter=("i",))
    assert not counted.warnings
    trained = [one for one, later in itertools.pairwise(counted.noted) if later[3] > one[3]]
    assert max(abs(run - seen) for run, seen, _, _ in trained) <= 12
    assert 580 < counted.noted[-1][1] < 600
    assert max(index for _, _, index, _ in counted.noted) < 200


@pytest.mark.parametrize("after_pass", ["", "    rounds += 1\n"], ids=["plain", "with a count of epochs"])
def test_a_restarted_script_trains_at_once_although_its_index_is_named(counted: CountedScript, after_pass: str) -> None:
    source = WARM_UP.replace("HEADER", "enumerate(loader)").replace(
        "len(taken), wanted", "epoch, script.header.samples"
    )
    counted.run(f"    rounds = 0{source}{after_pass}", samples=200, counter=("i",), before=400, others=0)
    samples = [own for _, _, epoch, own in counted.noted if epoch == 2]
    assert samples[0] < samples[1] < samples[2], "the first steps of the epoch must not be no-op steps"


def test_an_index_that_is_not_named_gets_the_advice(counted: CountedScript) -> None:
    counted.run(WARM_UP.replace("HEADER", "Bar(enumerate(loader))"), samples=200)
    assert [warning.endswith("--counter i") for warning in counted.warnings] == [True]


def test_a_counter_that_ends_the_loop_jumps_at_the_last_micro_batch(counted: CountedScript) -> None:
    source = """
        mark, taken = -1, []
        for n in range(800):
            backward()
            taken.append(n)
            if n - mark >= 4:
                update()
                mark = n
                note((len(taken), n))
                taken.clear()
        """
    counted.run(source)
    assert {taken for taken, _ in counted.noted} == {4}
    assert counted.noted_after_finish == [(4, 799)]
    assert counted.steps == pytest.approx(100, abs=2)


@pytest.mark.parametrize("length", [47, 48, 50])
@pytest.mark.parametrize("accumulation", [2, 3, 4, 8])
def test_an_index_ends_with_its_epoch_even_within_a_step(
    counted: CountedScript, accumulation: int, length: int
) -> None:
    chance = random.Random(length)
    others = itertools.accumulate(chance.randint(0, 2 * accumulation) for _ in itertools.count())
    train_with_gain(counted.script, lambda _: next(others))
    source = "    script.assign((0, 1000))" + WARM_UP
    source = source.replace("HEADER", "enumerate(loader)").replace("200", str(length)).replace("range(3)", "range(8)")
    source = source.replace("min(4, 1 + seen // 100)", f"min({accumulation}, 1 + seen // 20)")
    source = source.replace("note((script.header.global_samples, seen, len(taken), wanted))", "pass")
    counted.run(source.replace("taken.append(batch)", "note(i)"), samples=length, counter=("i",))
    assert not counted.warnings
    assert length - accumulation <= max(counted.noted) < length
