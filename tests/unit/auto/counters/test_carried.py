"""However a loop computes its rate, and however its counter jumps, each real step has the rate of plain Python."""

from __future__ import annotations

import gc
import random
import re
import textwrap
from types import SimpleNamespace

import pytest

from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

HEAD = """
import math
GROUP, RATE, CUT, STAGE, DONE = optimizer.param_groups[0], 0.1, 30, 0, False
TABLE = [0.1 - one / 2000 for one in range(160)]
STREAM, MARKS = iter(TABLE), [25, 70, 71, 110]
def APPLY(VALUE):
    for EACH in optimizer.param_groups:
        EACH["lr"] = VALUE
def DUE(NUMBER, EVERY):
    return NUMBER % EVERY == 0
def WARM(NUMBER):
    if NUMBER >= 40:
        return
    APPLY((NUMBER + 1) / 400)
def COSINE(NUMBER):
    if NUMBER < 10:
        return NUMBER / 100 + 0.01
    return 0.1 * math.cos(NUMBER / 160)
class KEEPER:
    FACTOR = 1.0
    def TICK(self, NUMBER):
        if NUMBER and not NUMBER % 35:
            self.FACTOR = self.FACTOR * 0.5
        return self.FACTOR
HELD, PLAN, SETTER = KEEPER(), {33: 0.05, 66: 0.01}, lambda VALUE: APPLY(VALUE)
"""
RULES = {
    "a function of the counter": "APPLY(COSINE(STEP)); RATE = GROUP['lr']",
    "a warm-up": "if STEP < 40: GROUP['lr'] = (STEP + 1) / 400",
    "a warm-up by a fraction": "PART = (STEP + 1) / 40\nif not PART > 1: APPLY(PART / 10)",
    "a warm-up that returns early": "WARM(STEP)",
    "a warm-up by sums": "if STEP < 40: GROUP['lr'] += 0.01",
    "a window": "if 30 <= STEP < 60: GROUP.update(lr=1 / STEP)",
    "a ladder": "if STEP > 90: APPLY(0.01)\nelif STEP > 50: APPLY(0.05)",
    "nested cuts": "if STEP % 30 == 0:\n    if STEP > 0: RATE *= 0.5\nAPPLY(RATE)",
    "cuts by subtraction": "if STEP % 30 == 29: RATE -= TABLE[0] / 10\nAPPLY(RATE)",
    "cuts in the else": "if STEP % 30: pass\nelse: GROUP['lr'] /= 2",
    "cuts through a function": "if DUE(STEP + 1, 30): APPLY(GROUP['lr'] * 0.5)",
    "cuts in a method": "APPLY(0.1 * HELD.TICK(STEP))",
    "cuts with a short period": "if STEP % 8 == 0: GROUP['lr'] *= 0.9",
    "a rate for each period": "if STEP % 20 == 0 and STEP < 90: APPLY(COSINE(STEP))",
    "a moving threshold": "if STEP >= CUT:\n    CUT += 35\n    GROUP['lr'] *= 0.5",
    "milestones in turn": "if STAGE < len(MARKS) and STEP >= MARKS[STAGE]:\n    STAGE += 1\nAPPLY(0.5 ** STAGE)",
    "a flag": "if STEP > 50 and not DONE:\n    DONE = True\n    GROUP['lr'] *= 0.1",
    "a flag that ends a warm-up": "if not DONE: APPLY((STEP + 1) / 900)\nif STEP >= 90: DONE = True",
    "a warm-up in a comprehension": "if STEP < 40: [EACH.update(lr=STEP + 1.0) for EACH in optimizer.param_groups]",
    "a warm-up by numpy": "import numpy\nif STEP <= 40: APPLY(float(numpy.interp(STEP, [0, 40], [0.01, 0.2])))",
    "a warm-up through a lambda": "if STEP < 40: SETTER(STEP + 1.0)",
    "a change of the phase": "if STEP // 40 != STAGE:\n    STAGE = STEP // 40\n    GROUP['lr'] *= 0.5",
    "a loop over milestones": "for MARK in MARKS:\n    if STEP == MARK: GROUP['lr'] *= 0.5",
    "a table of milestones": "if STEP in PLAN: APPLY(PLAN[STEP])",
    "a table with a default": "RATE = PLAN.get(STEP, RATE)\nAPPLY(RATE)",
    "a factor that is mostly one": "GROUP['lr'] *= 0.5 if STEP % 30 == 29 else 1",
    "a cut in one expression": "RATE = RATE / 2 if STEP % 30 == 29 else RATE\nAPPLY(RATE)",
    "a match": "match STEP:\n    case 33 | 66: GROUP['lr'] *= 0.5",
    "decay in each step": "RATE = max(RATE * 0.98, 0.01)\nAPPLY(RATE)",
    "decay after a threshold": "if STEP > 50:\n    for EACH in optimizer.param_groups: EACH['lr'] *= 0.98",
    "decay with restarts": "if STEP % 45 == 0: RATE = 0.1\nRATE *= 0.98\nAPPLY(RATE)",
    "an iterator": "APPLY(next(STREAM))",
    "an iterator for each period": "if STEP % 25 == 0: APPLY(next(STREAM))",
    "a list that shrinks": "if STEP % 25 == 0: APPLY(TABLE.pop(0))",
    "a second counter": "STAGE += 1\nif STAGE <= 40: APPLY(STAGE / 400)",
}
LOOPS = [
    "for STEP in range(160):\n{}",
    "STEP = 0\nwhile STEP < 160:\n{}\n    STEP += 1",
    "STEP = -1\nwhile True:\n    STEP += 1\n{}\n    if STEP >= 159: break",
]
HEADERS = [
    "for STEP, RATE in zip(range(160), TABLE, strict=True):",
    "for RATE, _, STEP in zip((one for one in TABLE), ['a batch'] * 999, range(160)):",
    "for STEP, (_, RATE) in zip(range(160), zip(['a batch'] * 999, TABLE)):",
    "for STEP, RATE in enumerate(TABLE):",
]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]


def indented(text: str) -> str:
    return textwrap.indent(text, "    ")


def check_rates(counted: CountedScript, loop: str, draw: random.Random) -> None:
    """Run a loop plainly, and on a node beside others of random speed. Capitals in its source get random names."""
    source = HEAD + loop
    if draw.random() < 0.5:
        source = f"def MAIN():\n{indented(source)}\nMAIN()"
    names = {name: f"v{draw.getrandbits(32)}" for name in sorted(set(re.findall(r"\b[A-Z]{3,}\b", source)))}
    source = re.sub(r"\b[A-Z]{3,}\b", lambda found: names[found[0]], source)
    group, right, seen = {"lr": 0.1}, {}, {}
    plain = {"optimizer": SimpleNamespace(param_groups=[group]), "train": lambda: None}
    exec(source, plain | {"note": lambda step: right.update({step: group["lr"]})})

    def note(step: int) -> None:
        if counted.steps > len(seen):
            seen[step] = counted.script.rates[-1]
        counted.script.others = draw.choice([0, 1, 1, 2, 5])

    counted.note = note
    counted.run(source, before=(before := draw.choice([0, 0, 20, 65, 120])))
    assert seen == pytest.approx({step: right[step] for step in seen})
    assert 5 < len(seen) < 0.6 * (160 - before)
    assert not counted.warnings


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_each_real_step_has_the_rate_of_plain_python(counted: CountedScript, rule: str, seed: int) -> None:
    draw = random.Random(f"{seed} {rule}")
    for _ in range(draw.randrange(3)):
        rule = f"if {draw.choice(['STEP >= 0', 'optimizer is not None', 'len(MARKS) > 1'])}:\n{indented(rule)}"
    check_rates(counted, draw.choice(LOOPS).format(indented(f"{rule}\ntrain()\nnote(STEP)")), draw)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("header", HEADERS)
def test_rates_in_the_header_of_the_loop_jump_with_its_counter(counted: CountedScript, header: str, seed: int) -> None:
    check_rates(counted, f"{header}\n    APPLY(RATE)\n    train()\n    note(STEP)", random.Random(f"{seed} {header}"))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", ["nested cuts", "cuts through a function", "a moving threshold", "a flag"])
def test_a_cut_after_the_step_is_not_missed(counted: CountedScript, name: str, seed: int) -> None:
    draw = random.Random(f"{seed} {name}")
    loop = draw.choice([LOOPS[0], "STEP = 0\nwhile STEP < 160:\n{}"])
    increment = "STEP += 1\n" * ("while" in loop)
    check_rates(counted, loop.format(indented(f"train()\nnote(STEP)\n{increment}{RULES[name]}")), draw)


@pytest.mark.parametrize(
    "line", ["group['lr'] *= 1 - 1 / (n + 2)", "if str(n).endswith('00'): group['lr'] *= 0.5"], ids=["dense", "hidden"]
)
def test_a_use_that_no_jump_can_allow_for_is_named(counted: CountedScript, line: str) -> None:
    counted.run(f"group = optimizer.param_groups[0]\nfor n in range(300):\n    {line}\n    train()")
    (warning,) = counted.warnings
    assert f"`{line}`" in warning
    assert counted.steps < 160


def test_evaluating_and_saving_cost_a_late_node_one_visit(counted: CountedScript) -> None:
    source = """
        import random
        best, history, last, smooth = 9.0, [], 0, 0.0
        for n in range(1000):
            optimizer.param_groups[0]["lr"] = rate = 1 / (n + 1)
            train()
            smooth = 0.9 * smooth + 0.1 * random.random()
            if n >= 200 and n % 100 == 0:
                note(n)
                history.append({"lr": rate, "loss": (loss := random.random())})
                if loss < best: best = loss
            if n - last >= 150:
                last = n
                note("saved")
        """
    counted.run(source, before=950)
    assert (counted.noted, counted.warnings) == ([900, "saved"], [])


ANNEALED = """
    done, weight = 0, 0.0
    for epoch in range(3):
        for batch in {}:
            {}
            script.backward([0] * bool(weight + 1))
            update()
            done += 1
    """
WEIGHTS = ["weight = done / 100", "weight = min(9.0, weight + 0.01)"]


@pytest.mark.parametrize("line", WEIGHTS)
def test_a_weight_of_the_loss_follows_the_run_in_a_counted_loop(counted: CountedScript, line: str) -> None:
    assert counted.run(ANNEALED.format("range(40)", line))["weight"] == pytest.approx(1.2, abs=0.045)
    assert counted.steps < 65
    assert not counted.warnings


@pytest.mark.parametrize(("line", "named"), zip(WEIGHTS, ["--counter done", WEIGHTS[1]], strict=True))
def test_a_weight_of_the_loss_is_named_in_a_loop_over_epochs(counted: CountedScript, line: str, named: str) -> None:
    counted.run(ANNEALED.format("loader", line), samples=40)
    (warning,) = counted.warnings
    assert named in warning


def test_batches_and_positions_in_the_data_do_not_jump(counted: CountedScript) -> None:
    source = """
        batches, rows, at = iter([[0]] * 200), [0] * 200, 0
        for n in range(100):
            script.backward(next(batches) + rows[at : at + 1])
            at += 1
            update()
        """
    variables = counted.run(source)
    assert variables["at"] == 200 - len(list(variables["batches"])) == counted.steps + counted.script.no_op_steps


def test_reading_the_loop_takes_no_batch_from_a_queue(counted: CountedScript) -> None:
    source = """
        import queue
        batches, n = queue.Queue(), 0
        for one in range(500): batches.put(one)
        while True:
            batch = batches.get()
            if batch is None or n >= 100: break
            note(batch)
            train()
            n += 1
        """
    counted.run(source)
    assert (counted.noted, counted.target) == (list(range(len(counted.noted))), 100)


def test_a_counter_that_follows_does_not_mute_the_warning_of_a_rate_that_lags(counted: CountedScript) -> None:
    source = "draw = iter(range(1, 999)).__next__\nfor n in range(100):\n    optimizer.param_groups[0]['lr'] = draw()\n"
    with pytest.warns(RuntimeWarning, match="is set by hand"):
        counted.run(source + "    train()", counter=("n",))


def test_a_named_counter_that_does_not_exist_gets_a_warning(counted: CountedScript) -> None:
    counted.run("for n in range(100): train()", counter=("n", "step"))
    (warning,) = counted.warnings
    assert warning.startswith("--counter step has no effect")


def test_a_late_node_visits_the_end_of_a_window_whose_effect_is_not_known(counted: CountedScript) -> None:
    source = """
        seen, length = set(), 0
        for n in range(500):
            if 100 <= n < 110: seen.add(n)
            if n < 200: length = n + 1
            script.backward([0][:length])
            update()
        """
    variables = counted.run(source, before=450)
    assert (variables["seen"], variables["length"]) == ({109}, 200)


def test_a_period_and_a_limit_may_come_from_functions_of_the_script(counted: CountedScript) -> None:
    source = "def every(): return 25\nn = 0\nwhile n < 4 * every():\n    train()\n    n += 1\n"
    counted.run(source + "    if n % every() == 0: note(n)", others=2)
    assert (counted.noted, counted.target) == ([25, 50, 75, 100], 100)


def test_reading_the_loop_keeps_no_tensor_of_the_step_alive(counted: CountedScript) -> None:
    source = """
        import torch, weakref
        def one(n):
            output = torch.ones(3)
            if n < 9: optimizer.param_groups[0]["lr"] *= len(output) / 2
            train()
            return weakref.ref(output)
        for n in range(20): note(one(n)() is None)
        """
    gc.disable()
    try:
        counted.run(source)
    finally:
        gc.enable()
    assert set(counted.noted) == {True}
