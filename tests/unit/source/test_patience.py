"""Only a test of the patience is a vote to end the run."""

import textwrap

import pytest

from adpsgd_node.source.loop_data import LoopData
from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

LOOP = """
import math, time, torch
log = {{"losses": []}}
class Stopper:
    best, waited, done = 9.0, 0, False
    def __call__(self, loss):
        if loss < self.best: self.best, self.waited = loss, 0
        else: self.waited += 1
        self.done = self.waited >= 3
        return self.done
def out_of_time(): return time.time() < 0
stopper, best, waited, best_epoch, began = Stopper(), 9.0, 0, 0, time.time()
for epoch in range(1):
    for batch in loader:
        train()
        script.read()
    loss = abs(1.0)
    if loss < best: best, waited, best_epoch = loss, 0, epoch
    else: waited += 1
    elapsed = time.time() - began
    has_stopped = stopper(loss)
    log["losses"].append(loss)
    if {test}: break
"""


@pytest.mark.parametrize(
    ("test", "causes"),
    [
        ("waited >= 3", [(True,)]),
        ("epoch > 5 and waited == 3", [(True,)]),
        ("epoch - best_epoch > 3", [(True,)]),
        ("stopper.done", [(True,)]),
        ("stopper(loss)", [(True,)]),
        ("has_stopped", [(True,)]),
        ("waited >= 3 or out_of_time()", [(True, False)]),
        ("elapsed > 3600 or waited >= 3", [(False, True)]),
        ("elapsed > 3600", []),
        ("not math.isfinite(loss)", []),
        ("loss > 100", []),
        ("epoch == 7", []),
        ("epoch - torch.tensor(log['losses']).argmin() > 3", [(True,)]),
        ("all(one > best for one in log['losses'][-3:])", [(True,)]),
        ("len(log['losses']) > 3 and sum(log['losses'][-3:]) > 100", []),
        ("log['losses'][-1] > 10 * log['losses'][0]", []),
    ],
)
def test_which_causes_of_an_exit_are_patience(counted: CountedScript, test: str, causes: list) -> None:
    found = []
    counted.script.read = lambda: found.append(LoopData((), by_epochs=True).patience_exits)
    counted.run(LOOP.format(test=test), samples=2, others=0)
    assert [way_out.causes for way_out in found[0].values()] == causes


EPOCH = """
    for epoch in range(1):
        for batch in loader:
            train()
            script.read()
        loss = abs(1.0)
"""
STOPPER = """
class Stopper:
    def __init__(self): self.best, self.counter, self.early_stop = None, 0, False
    def __call__(self, loss):
        score = -loss
        if self.best is None: self.best = score
        elif score < self.best + 0.01:
            self.counter += 1
            if self.counter >= 3: self.early_stop = True
        else: self.best, self.counter = score, 0
"""
COUNT = "if loss < best: best, waited = loss, 0\nelse: waited += 1\n"
SPELLINGS = {
    "return": COUNT + "if waited >= 3: return best",
    "a flag": COUNT + "if waited >= 3: stop = True\nif stop: break",
    "a named test": COUNT + "stop = waited >= 3\nif stop: break",
    "else": COUNT + "if waited < 3: print(end='')\nelse: break",
    "continue": "if loss < best:\n    best, waited = loss, 0\n    continue\nwaited += 1\nif waited > 3: break",
    "elif": "if loss < best: best, waited = loss, 0\nelif (waited := waited + 1) >= 3: break",
    "a count that falls": "if loss < best: best, left = loss, 3\nelse:\n    left -= 1\n    if not left: break",
    "a named improvement": "better = loss < best\nbest = min(best, loss)\nwaited = 0 if better else waited + 1\n"
    "if waited >= 3: break",
    "a dictionary": "if loss < state['best']: state['best'], state['waited'] = loss, 0\nelse: state['waited'] += 1\n"
    "if state['waited'] >= 3: break",
    "an object": "stopper(loss)\nif stopper.early_stop: break",
    "the place of the best loss": "losses.append(loss)\nif len(losses) - losses.index(min(losses)) > 3: break",
    "the last losses": "losses.append(loss)\nif len(losses) > 3 and min(losses[-3:]) > min(losses[:-3]): break",
    "a test that comes first": "if loss < best: best, best_epoch = loss, epoch\nelif epoch >= best_epoch + 3: break",
}


@pytest.mark.parametrize("lines", SPELLINGS.values(), ids=SPELLINGS)
def test_patience_is_found_in_other_spellings(counted: CountedScript, lines: str) -> None:
    variables = "best, waited, left, best_epoch, stop, losses = 9.0, 0, 3, 0, False, []"
    objects = "stopper, state = Stopper(), {'best': 9.0, 'waited': 0}"
    source = f"{STOPPER}def fit():\n    {variables}\n    {objects}{EPOCH}{textwrap.indent(lines, 8 * ' ')}\nfit()\n"
    found = []
    counted.script.read = lambda: found.append(LoopData((), by_epochs=True).patience_exits)
    counted.run(source, samples=2, others=0)
    assert [way_out.causes for way_out in found[0].values()] == [(True,)]
