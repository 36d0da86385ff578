"""A script whose loop gives the run no target, or ends before that target, still saves the run's model after it."""

from __future__ import annotations

import pytest

from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)

EPOCH = "def one_epoch():\n    for batch in loader: train()\n"
WHOLE = {
    "a while loop": "left = [1, 1, 1]\nwhile left:\n    for batch in loader: train()\n    left.pop()",
    "a loop over a list": "for rate in [0.1, 0.01]:\n    for batch in loader: train()",
    "an endless loop": "import itertools\nfor n in itertools.count():\n    for batch in loader: train()\n"
    "    if n: break",
    "early stopping": EPOCH + "for epoch in range(9):\n    one_epoch()\n    if epoch == 2: break",
    "a single pass": "for batch in loader: train()",
}
PARTS = {
    "a second loop": EPOCH + "for rate in [1, 2]: one_epoch()\nfor rate in [3]: one_epoch()",
    "a comprehension": "def stage():\n    for rate in [1, 2]:\n        for batch in loader: train()\n"
    "[stage() for _ in range(2)]",
    "a loop that is not seen": "def one_epoch(_):\n    for batch in loader: train()\nlist(map(one_epoch, range(3)))",
}


@pytest.mark.parametrize("source", WHOLE.values(), ids=WHOLE)
def test_the_node_finishes_when_the_training_loop_ends(counted: CountedScript, source: str) -> None:
    counted.run(source + "\nnote('saved')", samples=10, others=0)
    assert counted.noted_after_finish == ["saved"]


@pytest.mark.parametrize("source", PARTS.values(), ids=PARTS)
def test_the_node_stays_if_the_script_may_train_again(counted: CountedScript, source: str) -> None:
    counted.run(source, samples=10, others=0)
    assert not counted.finished
    assert counted.steps >= 30


def test_the_node_stays_if_the_loop_runs_to_its_end_before_a_typed_target(counted: CountedScript) -> None:
    counted.run(WHOLE["a loop over a list"], samples=10, others=0, target=90)
    assert not counted.finished


def test_a_script_that_leaves_its_loop_at_a_signal_can_still_save(counted: CountedScript, monkeypatch) -> None:
    monkeypatch.setattr(counted, "_note", lambda _: setattr(counted.script.header, "leaving", 1))
    source = "for epoch in range(9):\n    for batch in loader: train()\n    note('SIGTERM')\n    break\nsaved = True"
    assert counted.run(source, samples=10, others=0)["saved"]
    assert not counted.finished
