"""Only a test of the patience is a vote to end the run."""

import pytest

from adpsgd_node.source.loop_data import LoopData
from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

LOOP = """
import math, time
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
    ],
)
def test_which_causes_of_an_exit_are_patience(counted: CountedScript, test: str, causes: list) -> None:
    found = []
    counted.script.read = lambda: found.append(LoopData((), by_epochs=True).patience_exits)
    counted.run(LOOP.format(test=test), samples=2, others=0)
    assert [way_out.causes for way_out in found[0].values()] == causes
