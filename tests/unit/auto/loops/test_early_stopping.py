"""Early stopping does not count the epochs that a script skips, and a loop that ends among them is refused."""

from __future__ import annotations

import pytest

from adpsgd_node.errors import ConfigError
from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)


def test_a_loop_that_stops_early_in_a_skipped_epoch_is_refused(counted: CountedScript) -> None:
    source = """
        for epoch in range(9):
            for batch in loader: train()
            if epoch == 2: break
        """
    with pytest.raises(ConfigError, match="has ended its loop in epoch 2"):
        counted.run(source, samples=10, before=70)


STOPPER = """
class Stopper:
    best, waited, done = None, 0, False
    def __call__(self, loss):
        self.waited = 0 if self.best is None or loss < self.best else self.waited + 1
        self.best, self.done = min(loss, self.best or loss), self.waited >= 3
        return self.done
    step = __call__
stopper, best, waited, patience, stop, epoch = Stopper(), 9.0, 0, 3, False, -1
"""
FOR = "for epoch in range(20):\n    for batch in loader: train()\n    note(epoch)\n    loss = 1.0\n"
WHILE = "while {}:\n    epoch += 1\n    for batch in loader: train()\n    note(epoch)\n    loss = 1.0\n"
COUNT = "    if loss < best: best, waited = loss, 0\n    else: waited += 1\n"
FORMS = {
    "a counter": FOR + COUNT + "    if waited >= 3: break",
    "a counter that falls": FOR + "    if loss < best: best, patience = loss, 3\n    else:\n        patience -= 1\n"
    "        if patience == 0: break",
    "a counter that grows first": FOR + "    waited = waited + 1\n    if loss < best: best, waited = loss, 0\n"
    "    if waited == 3: break",
    "a counter in one line": FOR + "    best, waited = (loss, 0) if loss < best else (best, waited + 1)\n"
    "    if waited == 3: break",
    "a counter and a flag": FOR + COUNT + "    if waited >= 3: stop = True\n    if stop: break",
    "a counter among phases": FOR + "    for phase in ['val']:\n        if loss < best: best, waited = loss, 0\n"
    "        else: waited += 1\n    if waited >= 3: break",
    "a counter in the header": WHILE.format("waited < 3") + COUNT,
    "an object and its attribute": FOR + "    stopper(loss)\n    if stopper.done: break",
    "a method in the condition": FOR + "    if patience and stopper.step(loss): break",
    "an object of any name": "judge = stopper\n" + FOR + "    if judge(loss): break",
    "a patience of one": FOR + COUNT + "    if waited >= 1 and epoch in (3, 9): break",
    "a method and a flag": WHILE.format("not stop") + "    stop = stopper.step(loss)",
}


@pytest.mark.parametrize("source", FORMS.values(), ids=FORMS)
def test_skipped_epochs_use_up_no_patience(counted: CountedScript, source: str) -> None:
    """The loss never improves, so the script stops after the three epochs that it has really trained."""
    counted.run(STOPPER + source, samples=10, before=70, others=0, target=200)
    assert counted.noted == list(range(10))
    assert counted.steps == 30


@pytest.mark.parametrize("source", FORMS.values(), ids=FORMS)
def test_early_stopping_is_as_on_one_machine_if_no_epoch_is_skipped(counted: CountedScript, source: str) -> None:
    counted.run(STOPPER + source, samples=10, others=0, target=200)
    assert counted.noted == list(range(4))


def test_other_counters_and_loops_go_on_in_skipped_epochs(counted: CountedScript) -> None:
    source = """
        def should_stop(tokens): return len(tokens) == 2
        since = cycles = 0
        for epoch in range(20):
            for batch in loader: train()
            tokens = []
            for _ in range(5):
                tokens.append(abs(0))
                if should_stop(tokens): break
            since += 1
            if since == 3:
                since, cycles = 0, cycles + 1
                if cycles == 3: break
            note((epoch, len(tokens)))
        """
    counted.run(source, samples=10, before=70, others=0, target=200)
    assert counted.noted == [(epoch, 2) for epoch in range(8)]


def test_a_counted_loop_that_catches_up_uses_up_no_patience(counted: CountedScript) -> None:
    source = """
        best, waited = 9.0, 0
        for step in range(1, 1001):
            train()
            if step % 50 == 0:
                if 1.0 < best: best, waited = 1.0, 0
                else: waited += 1
                if waited == 3: break
        note(step)
        """
    counted.run(source, before=600, others=0)
    assert counted.noted[0] >= 700
