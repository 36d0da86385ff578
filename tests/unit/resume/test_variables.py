"""After a replay, variables that change together are restored together, or not at all."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.restarted_script import Machine, script

pytestmark = pytest.mark.extended


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    return Machine(monkeypatch, tmp_path)


def seen_after_replay(machine: Machine, source: str) -> list:
    machine.start(source, stop=40, replays=True)
    return [eval(seen) for _, _, seen in machine.start(source, before=40, replays=True)[0]]


def guarded(change: str, seen: str) -> str:
    """Return a script that makes a change once, in its third epoch. A replay has no reason to make it."""
    setup = "best, done, rate, box = 9, False, 8, Box()\ndef set_rate(rate): group['lr'] = rate / 80"
    after = f"if score() > best and not done:\n    {change}\n    done = True\nbest = min(best, score())"
    return script(setup, after, seen)


@pytest.mark.parametrize("change", ["rate /= 2", "rate /= 2; set_rate(rate); print(rate)"])
def test_a_flag_is_restored_with_the_cut_that_it_guards(machine: Machine, change: str) -> None:
    assert set(seen_after_replay(machine, guarded(change, "(rate, done)"))) == {(4, True)}
    assert not machine.warnings


def test_a_flag_that_guards_another_change_stays_as_it_is_with_its_branch(machine: Machine) -> None:
    source = guarded("rate /= 2; library.raise_level()", "(rate, done, library.level, best)")
    assert set(seen_after_replay(machine, source)) == {(8, False, 0, 0), (4, True, 1, 0)}
    (warning,) = machine.warnings
    assert "`rate` is left as it is, as `done`" in warning


def test_a_score_is_not_restored_without_the_predictions_of_its_epoch(machine: Machine) -> None:
    after = "if (loss := score()) < best: best, guesses = loss, numpy.full(10**6, loss)"
    source = script("best, guesses = 9, [9]", after, "(best, float(guesses[0]))")
    assert set(seen_after_replay(machine, source)) == {(2, 2)}
    assert "`guesses`, is too large" in machine.warnings[0]


def test_a_script_that_clears_its_folder_at_each_start_need_not_replay(machine: Machine) -> None:
    setup = "import shutil\nshutil.rmtree('out', ignore_errors=True)\nos.mkdir('out')\nbest = 9"
    source = script(setup, "if (loss := score()) < best:\n    best = loss\n    torch.save(loss, 'out/best.pt')", "best")
    machine.start(source, stop=40)
    steps, epochs = machine.start(source, before=40)
    assert ({seen for _, _, seen in steps}, epochs) == ({"0.0"}, [4, 5]), machine.said
    assert not machine.warnings


def test_a_history_is_not_restored_without_another_of_the_same_epochs(machine: Machine) -> None:
    after = "losses.append(score())\nguesses.append(numpy.full(10**6, score()))"
    source = script("losses, guesses = [], []", after, "losses == [row[0] for row in guesses]")
    assert set(seen_after_replay(machine, source)) == {True}
    assert "`losses` changes together with `guesses`" in machine.warnings[0]


@pytest.mark.parametrize(
    ("change", "warnings"), [("table.sample(frac=1).reset_index(drop=True)", 0), ("pandas.concat([table, table])", 1)]
)
def test_only_a_table_that_grows_is_missed_as_a_history(machine: Machine, change: str, warnings: int) -> None:
    seen_after_replay(machine, script("import pandas\ntable = pandas.DataFrame({'x': [1, 2]})", f"table = {change}"))
    assert ["`table` holds a DataFrame" in text for text in machine.warnings] == [True] * warnings
