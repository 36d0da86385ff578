"""A restarted script goes straight to the latest recorded round of its loop over steps, and else replays its steps."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from adpsgd_node.auto.loops import rounds
from adpsgd_node.resume.epochs import round_record
from adpsgd_node.resume.epochs.record import ReplayError
from adpsgd_node.resume.script_memory import ScriptMemory
from support.restarted_script import Machine

pytestmark = pytest.mark.extended

SETUP = """
step, history, total = 0, [], 0
schedule = LinearLR(optimizer, total_iters=60)
def judge():
    with torch.no_grad(): model(torch.ones(1, 1))
    history.append(score())
    note(step)
def forever(batches):
    lap = 0
    while True:
        for batch in batches: yield batch
        lap += 1
def ahead(batches):
    held = []
    for batch in batches:
        yield from held
        held = [batch]
    yield from held
"""
STEP = "learn((step, total, history, {seen}))\nschedule.step()\nstep += 1\ntotal += step\nif step % 7 == 0: judge()\n"
VALIDATIONS = list(range(7, 60, 7))


def loop(head: str, before: str = "", *, seen: str = "0", after: str = "") -> str:
    """Return a script of 60 steps, which validates after every seventh. head: ends with the line of its inner loop."""
    last = head.splitlines()[-1]
    body = f"{before}\n{STEP.format(seen=seen)}{after}\n"
    return f"{SETUP}{head}\n{textwrap.indent(body, ' ' * (len(last) - len(last.lstrip()) + 4))}"


REFETCH = "try: next(batches)\nexcept StopIteration:\n    batches = iter(loader)\n    next(batches)"
LOOPS = {
    "range": loop("for at in range(60):", seen="at"),
    "while": loop("while step < 60:"),
    "while with a break": loop("while True:", after="if step == 60: break"),
    "in a function": f"def main():\n{textwrap.indent(loop('for at in range(60):', seen='at'), '    ')}\nmain()",
    "next of a cycle": loop("batches = itertools.cycle(loader)\nfor at in range(60):", "next(batches)"),
    "next of a generator": loop(
        "batches = forever(loader)\nwhile step < 60:", "next(batches)", seen="batches.gi_frame.f_locals['lap']"
    ),
    "next of a generator that counts": loop(
        "def counting():\n    for lap in itertools.count():\n        yield from loader\n"
        "batches = counting()\nwhile step < 60:",
        "next(batches)",
        seen="batches.gi_frame.f_locals['lap']",
    ),
    "next of a new pass": loop("batches = iter(loader)\nfor at in range(60):", REFETCH),
    "zip with a generator": loop("for at, batch in zip(range(60), forever(loader)):", seen="at"),
    "epochs": loop("for epoch in range(6):\n    for at, batch in enumerate(loader):", seen="(epoch, at)"),
    "epochs by a count": loop("while step < 60:\n    for batch in loader:"),
    "epochs, read ahead": loop("for epoch in range(6):\n    for at, batch in enumerate(ahead(loader)):", seen="at"),
}


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    monkeypatch.setattr(rounds, "FREE_S", 99)
    return Machine(monkeypatch, tmp_path)


def names(*in_ci: str) -> list:
    return [pytest.param(name, marks=[] if name in in_ci else pytest.mark.slow) for name in LOOPS]


@pytest.mark.parametrize("name", names("range", "next of a generator", "zip with a generator", "epochs, read ahead"))
def test_two_restarts_repeat_no_validation(machine: Machine, name: str) -> None:
    expected, _ = machine.start(LOOPS[name], script_folder="")
    starts = [machine.start(LOOPS[name], before=at, stop=stop) for at, stop in [(0, 25), (25, 47), (47, 99)]]
    assert [at for _, validations in starts for at in validations] == VALIDATIONS, machine.said
    assert [step for steps, _ in starts for step in steps] == expected


@pytest.mark.parametrize("name", names("while", "epochs"))
def test_a_stop_waits_for_the_end_of_its_round_from_which_the_script_then_goes_on(machine: Machine, name: str) -> None:
    source = LOOPS[name].replace("    schedule.step()", "    step == 33 and tell_to_leave(); schedule.step()")
    leaves = "script.header.leaving, script.header.command = 1, type(script.header.command).STOP"
    with pytest.raises(SystemExit):
        machine.start(f"def tell_to_leave(): {leaves}\n{source}")
    _, validations = machine.start("def tell_to_leave(): pass\n" + source, before=34)
    assert validations == VALIDATIONS[4:]
    assert any("skips its first 34 steps" in line for line in machine.said)


def test_after_a_kill_the_script_goes_to_a_round_that_the_run_has_passed(machine: Machine) -> None:
    expected, _ = machine.start(LOOPS["range"])
    assert machine.start(LOOPS["range"], before=18) == (expected[18:], VALIDATIONS[2:])


def test_steps_that_the_node_has_missed_are_replayed_once(machine: Machine) -> None:
    machine.start(LOOPS["while"], stop=10)
    assert machine.start(LOOPS["while"], before=30, stop=33)[1] == [14, 21, 28]
    assert machine.start(LOOPS["while"], before=33)[1] == VALIDATIONS[4:]


def test_only_the_rounds_up_to_the_last_change_of_code_are_replayed(machine: Machine) -> None:
    source = "choose = min\n" + loop("for at in range(60):", seen="choose", after="if step == 10: choose = max")
    assert machine.restart(source, 40) == [7, 14, *VALIDATIONS[5:]]
    assert "`choose`" in machine.said[0]


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (loop("levels = iter(range(99))\nfor at in range(60):", seen="next(levels)"), "`levels`"),
        (loop("batches = itertools.cycle(loader)\nnext(batches)\nwhile step < 60:", after="next(batches)"), "before"),
    ],
    ids=["an iterator", "a batch for the next round"],
)
def test_rounds_that_change_more_than_plain_data_are_replayed(machine: Machine, source: str, reason: str) -> None:
    assert machine.restart(source, 40) == VALIDATIONS
    assert any(reason in line for line in machine.said)


@pytest.mark.parametrize("run", [{"replays": True}, {"edits": 1}])
def test_the_option_and_an_edit_replay_all_steps(machine: Machine, run: dict) -> None:
    machine.start(LOOPS["range"], stop=40)
    assert machine.start(LOOPS["range"], before=40, **run)[1] == VALIDATIONS


def test_a_change_that_the_node_has_not_seen_ends_the_script_and_the_next_start_replays(machine: Machine) -> None:
    source = loop("for at in range(60):", "step and library.hidden.level", after="library.hidden.level = 1")
    with pytest.raises(ReplayError, match="AttributeError"):
        machine.restart(source)
    assert machine.start(source, before=40)[1] == VALIDATIONS


def test_the_rounds_up_to_a_damaged_mark_are_replayed(machine: Machine) -> None:
    machine.start(LOOPS["range"], stop=40)
    lines = (path := machine.kept / "rounds-0.jsonl").read_text().split()
    path.write_text("\n".join([lines[0], lines[1][:40], *lines[2:]]))
    assert machine.start(LOOPS["range"], before=40)[1] == [7, 14, 21, *VALIDATIONS[5:]]


def test_beyond_its_limit_the_record_ends(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_record, "MAX_RECORD_BYTES", 1000)
    assert machine.restart(LOOPS["range"], 40) == VALIDATIONS[1:]


def test_a_late_script_reads_its_variables_only_after_its_validations(machine: Machine, monkeypatch) -> None:
    calls, before_step = [], ScriptMemory.before_step
    monkeypatch.setattr(ScriptMemory, "before_step", lambda *given, **named: calls.append(before_step(*given, **named)))
    machine.start(LOOPS["range"], before=55)
    assert len(calls) <= len(VALIDATIONS) + 4


def test_validations_of_an_unchanged_model_use_up_no_patience_and_cut_no_rate(machine: Machine) -> None:
    setup = "plateau, best, waited = ReduceLROnPlateau(optimizer, patience=1), 9, 0\n"
    after = """
if step == 8: script.let_others_train(40)
if step % 7 == 0:
    plateau.step(1.0)
    if history[-1] < best: best, waited = history[-1], 0
    else: waited += 1
    if waited > 2: break"""
    source = setup + loop("for at in range(60):", after=after).replace("schedule.step()", "")
    steps, validations = machine.start(source.replace("LinearLR(optimizer, total_iters=60)", "0"))
    assert validations[:7] == VALIDATIONS[:7]
    assert next(rate for progress, rate, _ in steps if progress >= 48) == 0.1
