"""The script's loop shows how many epochs its own checkpoint has trained."""

from __future__ import annotations

import runpy
from itertools import islice
from pathlib import Path
from types import FunctionType, SimpleNamespace

import pytest

from adpsgd_node.core.loop.epoch_count import Epochs
from adpsgd_node.source.loops import epoch_count, first_value, loops_around_pass

CALLS = "\nfor i in range(first, 12):\n result = helper()"


@pytest.mark.parametrize(
    ("loop", "first", "scheduled", "expected"),
    [
        ("for epoch in range(first, 12): look()", 6, 0, (6, 6)),
        ("for epoch in range(first, 12): look()", 1, 0, (1, 11)),
        ("for epoch in range(first, args.epochs + 1): look()", 7, 0, (6, 6)),
        ("for epoch in range(first, 13): look()", 7, 6, (6, 6)),
        ("for i in list(range(first, args.epochs)): look()", 6, 300, (6, 6)),
        ("for args.current_epoch in range(first, first + 3): look()", 6, 0, (6, 3)),
        ("for e in range(12):\n if e >= first:\n  for step in range(3, 9): look()", 6, 0, (6, 6)),
        ("epoch = first\nwhile epoch < 12:\n look()\n epoch += 1", 6, 0, (6, 6)),
        ("epoch = first\nwhile epoch < 12:\n epoch += 1\n look()", 6, 0, (6, 6)),
        # any name will do if each round has a pass
        ("for i in range(first, 12):\n for batch in look(): pass", 6, 0, (6, 6)),
        ("def train():\n for batch in look(): pass\nfor lap in range(first, 12):\n train()", 6, 0, (6, 6)),
        ("for i in range(first, 12):\n for phase in ('train', 'test'):\n  for batch in look(): pass", 6, 0, (6, 6)),
        ("n = first\nwhile n < 12:\n for batch in look(): pass\n n += 1", 6, 0, (6, 6)),
        ("laps = range(first, 12)\nfor i in laps:\n for batch in look(): pass", 6, 0, (6, 0)),
        ("class helper:\n def __init__(self):\n  self.batches = iter(look())" + CALLS, 6, 0, (6, 6)),
        ("def reset():\n return iter(look())\ndef helper():\n batches = reset()" + CALLS, 6, 0, (6, 6)),
        ("def helper():\n batches = iter(look())\n while next(batches): pass" + CALLS, 6, 0, (6, 6)),
        # whole new loops, after the script has loaded an optimizer or a scheduler
        ("for epoch in range(12): look()", 0, 6, (0, 12)),
        ("for epoch in range(1, 13): look()", 0, 6, (0, 0)),
        ("for epoch in range(first, args.epochs + 1): look()", 1, 0, (0, 12)),
        ("epoch = 0\nwhile epoch < 12:\n epoch += 1\n look()", 0, 0, (0, 0)),
        # loops over something else
        ("n = first\nwhile n < 12:\n for batch in look(): n += 1", 6, 0, (0, 0)),
        ("for n in range(first, 12):\n for batch in islice(look(), 4): pass", 6, 0, (0, 0)),
        ("for n in range(first, 12):\n batch = next(iter(look()))", 6, 0, (0, 0)),
        ("for fold in range(first, 12):\n for i in range(3):\n  for batch in look(): pass", 6, 0, (0, 3)),
        ("def helper():\n batches = iter(look())\n return next(batches)" + CALLS, 6, 0, (0, 0)),
        ("def helper():\n if first:\n  args.batches = iter(look())" + CALLS, 6, 0, (0, 0)),
        ("def helper():\n if not first:\n  return\n args.batches = iter(look())" + CALLS, 6, 0, (0, 0)),
        ("def helper():\n return iter(look())\nfor i in range(first, 12):\n batch = next(helper())", 6, 0, (0, 0)),
        ("for seed in range(3, 6): look()", 0, 0, (0, 0)),
        ("for epochs in (5, 10): look()", 0, 0, (0, 0)),
        ("steps_per_epoch = 50\nfor step in range(first, steps_per_epoch): look()", 6, 6, (0, 0)),
    ],
)
def test_the_loop_shows_the_epochs_that_are_done_and_left(
    tmp_path: Path, loop: str, first: int, scheduled: int, expected: tuple[int, int]
) -> None:
    assert epochs_of(tmp_path, loop, first, scheduled) == expected


@pytest.mark.parametrize(
    ("loop", "expected"),
    [
        ("for i in range(first, 12):\n for j in range(50): look()", (6, 6)),
        ("for i in range(first, 12):\n for j in range(12): look()", (6, 6)),
        ("for i in range(first + 1, 12 + 1):\n for j in range(50): look()", (6, 6)),
        ("for fold in range(2, 5):\n for i in range(first, 12):\n  look()", (6, 6)),
        ("n = first\nwhile n < 12:\n look()\n n += 1", (6, 6)),
        ("for i in range(first, 600): look()", (0, 0)),
        ("for i in range(first, 12, 2): look()", (0, 0)),
    ],
)
def test_the_runs_length_shows_the_loop_over_epochs_if_the_pass_is_hidden(tmp_path, loop, expected) -> None:
    assert epochs_of(tmp_path, loop, first=6, scheduled=0, whole=12) == expected


def epochs_of(tmp_path: Path, loop: str, first: int, scheduled: int, whole: int = 0) -> Epochs:
    """Run a loop, and return what its first call of `look` finds."""
    found: list[Epochs] = []
    (script := tmp_path / "train.py").write_text(loop + "\n")
    names = {"first": first, "args": SimpleNamespace(epochs=12)}

    def look() -> list[int]:
        count = epoch_count(loops_around_pass(), whole)
        found.append(Epochs() if count is None else count.epochs(scheduled, resumed=True))
        return [0]

    # The frame of a loader is not one of the script's.
    in_torch = FunctionType(look.__code__, globals() | {"__name__": "torch"}, closure=look.__closure__)
    runpy.run_path(str(script), names | {"look": in_torch, "islice": islice})
    return found[0]


@pytest.mark.parametrize(
    ("ends", "increment", "end"),
    [
        (lambda n: n > 2000, 1, 2001),
        (lambda n: n >= 100, 8, 101),
        (lambda n: n <= 0, -1, 0),
        (lambda n: n < 9, 1, None),
    ],
)
def test_the_end_of_a_loop_is_the_first_value_that_leaves_it(ends, increment: int, end: int | None) -> None:
    assert first_value(ends, 5, increment) == end
