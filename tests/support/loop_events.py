"""Play a list of events to the state machine of a training loop, without torch.

pass     a pass begins             take      the loop takes a batch        back    a backward pass
step     an optimizer step         call      a scheduler's step()          break   the loop leaves its pass
end      the pass runs out         +N        other nodes train N samples
"""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.core.loop.passes import Batch, Kind, Ledger, Passes, PassForm, Run
from adpsgd_node.core.loop.scheduler_calls import SchedulerCalls
from adpsgd_node.core.loop.steps import Steps


@dataclass
class Shape:
    size: int = 400
    batch: int = 10
    length: int = 40
    endless: bool = False
    group: int = 1

    def rest_of_group(self, position):
        return -position % self.group


class Player:
    """A loop over epochs of 40 batches of 10 samples. before: samples that the run has trained."""

    def __init__(self, before=0, *, target=0, own_position=0, earlier_epochs=0, saved_epochs=0):
        self.used, self.put_back, self.others, self.target, self._next = [], [], before, target, before
        ledger = Ledger(use=self.used.extend, put_back=self.put_back.extend, release=lambda: None, count=self._count)
        self.passes = Passes(ledger, earlier_epochs=earlier_epochs)
        self.passes.add_data(Shape.size)
        self.passes.expect(Shape())
        self.passes.start_at(earlier_epochs, resumed=False)
        self.steps = Steps(self.passes, 0)
        self.calls = SchedulerCalls(self.steps, self.run, own_position=own_position, saved_epochs=saved_epochs)
        self.step_samples, self.positions = [], []

    @property
    def run(self):
        return Run(self.others + self.steps.samples, self.target)

    @property
    def ends(self):
        return self.passes.ends(self.this, self.run)

    def play(self, events):
        for event in events.split():
            if event.startswith("+"):
                self.others += int(event)
            else:
                getattr(self, f"_{event}")()
        return self

    def _count(self, samples):
        self.steps.add(samples)

    def _pass(self):
        self.this = self.passes.begin(self.passes.shape, PassForm(), self.run)

    def _take(self):
        skipped = self.passes.is_skipped(self.this, self.run)
        spans = (range(self._next, self._next + Shape.batch),)
        self._next += 0 if skipped else Shape.batch
        self.passes.draw(self.this, Batch(Kind.NO_OP if skipped else Kind.ASSIGNED, spans))
        self.passes.take(self.this)

    def _back(self):
        for parameter in ("last", "first"):
            self.passes.gradient(0, parameter)

    def _step(self):
        self.steps.begin()
        self.step_samples.append(self.steps.end())

    def _call(self):
        self.calls.called(self.run)
        self.positions.append(self.calls.where(self.run).done)

    def _break(self):
        self.passes.leave(self.this)

    def _end(self):
        self.passes.exhaust(self.this)
