"""An expression is evaluated without running the script's code, and without changing anything."""

from __future__ import annotations

import collections
import math
import queue
import sys

import pytest

from adpsgd_node.source.values import UNKNOWN, value_of


class Settings(dict):
    def __getattr__(self, name):
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


class Trainer:
    def __init__(self) -> None:
        self.settings, self.reads = Settings(epochs=3), 0

    def __len__(self) -> int:
        return 10

    @property
    def steps(self) -> int:
        each = len(self)
        return each * self.settings.epochs

    @property
    def counted(self) -> int:
        self.reads += 1
        return self.reads


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("math.ceil(trainer.steps / 4)", 8),
        ("trainer.settings.get('every', 5) + getattr(trainer.settings, 'more', 1)", 6),
        ("trainer.counted", UNKNOWN),
        ("batches.get()", UNKNOWN),
        ("max(numbers)", UNKNOWN),
        ("table['new']", UNKNOWN),
    ],
)
def test_no_function_of_the_script_runs_and_nothing_is_used_up(expression: str, value: object) -> None:
    batches, numbers, table, ran = queue.Queue(), iter([1]), collections.defaultdict(int), set()
    batches.put(1)
    variables = {"trainer": Trainer(), "batches": batches, "numbers": numbers, "table": table, "math": math}
    sys.setprofile(lambda frame, event, _: event == "call" and ran.add(frame.f_code.co_filename))
    try:
        found = value_of(expression, variables | {"getattr": getattr, "max": max})
    finally:
        sys.setprofile(None)
    assert (found, __file__ in ran) == (value, False)
    assert (batches.qsize(), list(numbers), table) == (1, [1], {})
