"""A loop is no part of the training if it creates a new optimizer in each round, or has only one round."""

from __future__ import annotations

import ast
from types import FunctionType, SimpleNamespace

import pytest

from adpsgd_node.source import frames
from adpsgd_node.source.loops import loops_around_pass
from adpsgd_node.source.outer_loops import present_calls, set_aside
from adpsgd_node.source.scope import AROUND_TRAINING
from adpsgd_node.source.stages import trains_again
from adpsgd_node.source.syntax import SOURCES
from support.counted_script import run_code

FIT = "def fit(opt):\n for epoch in range(5):\n  for batch in load(): step()\n"
OWN = "def fold(k):\n fit(create())\n"
PASS = " for batch in load(): step()"
INNER, ALL = "epoch batch", "k epoch batch"

SCRIPTS = {
    "folds": ("for k in range(3):\n opt = create()\n fit(opt)", INNER, "[0]"),
    "inline": ("for k in range(3):\n opt = create()\n for epoch in range(5):\n " + PASS, INNER, "[0]"),
    "a grid": ("for rate in [1, 2]:\n for k in range(3): fold(k)", INNER, "[1, 0]"),
    "only unfinished folds": ("for k in range(3):\n if k > 0:\n  fold(k)", INNER, "[1]"),
    "trials": ("while True: fold(0)", INNER, ""),
    "a comprehension": ("[fold(k) for k in range(3)]", INNER, ""),
    "two calls": ("fold(0)\nfold(1)", INNER, ""),
    "one experiment": ("for k in range(box.runs): fold(k)", INNER, ""),
    "one round": ("opt = create()\nfor k in enumerate([7]): fit(opt)", INNER, ""),
    "counted steps": ("for k in range(3):\n opt = create()\n for n in range(9): step()", "n", "[0]"),
    "chosen by an option": ("for k in range(3):\n if box.runs:\n  opt = create()\n fit(opt)", INNER, "[0]"),
    "chosen by the round": (
        "for k in 'ab':\n if k == 'a':\n  o = create()\n else:\n  o = create()\n fit(o)",
        INNER,
        "['a']",
    ),
    "stages": ("opt = create()\nfor k in range(2): fit(opt)", ALL, ""),
    "one epoch with phases": ("create()\nfor k in range(1):\n for phase in 'tv':\n " + PASS, "k phase batch", ""),
    "in the first round": ("for k in range(3):\n if k == 0:\n  opt = create()\n" + PASS, "k batch", ""),
    "if there is none": ("opt = None\nfor k in range(3):\n opt = opt or create()\n fit(opt)", ALL, ""),
    "an attribute": ("def f():\n if not box.opt:\n  box.opt = create()\n fit(0)\nfor k in range(3): f()", ALL, ""),
    "an argument": ("def f(o):\n if not o:\n  o = create()\n fit(o)\nfor k in range(3): f(box.opt)", ALL, ""),
    "a getter": ("def f():\n if box.opt: return\n box.opt = create()\nfor k in range(3): fit(f())", ALL, ""),
}


class SteppedError(Exception):
    pass


@pytest.mark.parametrize(("source", "loops", "values"), SCRIPTS.values(), ids=SCRIPTS)
def test_only_the_loops_of_one_optimizer_stay(tmp_path, monkeypatch, source: str, loops: str, values: str) -> None:
    path, source = str(tmp_path / "train.py"), FIT + OWN + source
    monkeypatch.setitem(SOURCES, path, source.encode())
    monkeypatch.setattr(frames, "_RUNNER", run_code.__code__.co_filename)
    creations, around = [], []

    def create():
        creations.append(present_calls())

    def load():
        around.extend(loops_around_pass())
        return [0]

    def step():
        round_of_loops = set_aside(creations, around)
        stack = frames.running_frames()[::-1]
        names = " ".join(ast.unparse(loop.target) for running in stack for loop in running.loops)
        raise SteppedError(names, round_of_loops, trains_again(stack))

    of_torch = globals() | {"__name__": "torch"}  # so that these frames do not count as the script's
    variables = {f.__name__: FunctionType(f.__code__, of_torch, closure=f.__closure__) for f in (create, load, step)}
    with pytest.raises(SteppedError) as stepped:
        run_code(compile(source, path, "exec"), variables | {"box": SimpleNamespace(runs=1, opt=None)})
    AROUND_TRAINING.clear()
    assert stepped.value.args == (loops, values, False)
