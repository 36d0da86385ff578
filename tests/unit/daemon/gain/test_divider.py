"""The daemon divides a script's steps from the first exchange on, but only in a run whose nodes all can."""

from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.gain import controller
from adpsgd_node.core.gain.signal import GainSignal, Mode
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run, RunState
from adpsgd_node.daemon.gain import meter
from adpsgd_node.daemon.gain.divider import Divider
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header


class FirstOfFour:
    """A node whose script has made one step of eight micro-batches."""

    def __init__(self, state):
        ids, progress = [NodeId(name, 1) for name in "abcd"], ProgressCounter()
        progress.merge(ProgressEntry(one, 1, 8, 0, 1) for one in ids)
        self.members = [SimpleNamespace(id=one, phase=Phase.TRAINING) for one in ids]
        swim = SimpleNamespace(self_member=self.members[0], progress=progress, live=lambda: self.members)
        self.run = Run(state.started(1, fresh=True, adascale=True, divide=True))
        self.meter = meter.GainMeter(self.run, swim, lambda: SimpleNamespace(interval_steps=1))
        self.divider = Divider(self.meter, self.start)
        self.started = 0
        self.header = Header(np.zeros(HEADER_BYTES, np.uint8))
        self.header.accumulation = self.header.own_part = 8

    def start(self):
        self.started += 1
        return True

    def exchange(self, batch):
        self.meter.note(self.members[1].id, None, GainSignal(b"", 1.0, batch), 0)

    def part(self):
        return self.divider.follow(self.header, 0.0)


async def test_the_gain_is_that_of_the_larger_step_while_the_part_changes(monkeypatch):
    monkeypatch.setattr(controller, "COUNT_EVERY_S", 0)
    monkeypatch.setattr(controller, "COUNT_S_PER_MEMBER", 0)
    node = FirstOfFour(RunState())
    assert (node.part(), node.part(), node.started) == (8, 8, 1)
    node.exchange(1.0)
    assert (node.part(), node.meter.controller.divisor) == (2, 1)
    node.header.own_part = 2
    assert (node.part(), node.meter.controller.divisor, node.divider.shown) == (2, 4, (2, 8))
    del node.members[1:]
    assert (node.part(), node.meter.controller.divisor) == (8, 1)


async def test_steps_around_a_mean_part_change_neither_the_gain_nor_what_is_shown(monkeypatch):
    monkeypatch.setattr(controller, "warmed_up", lambda *_: 1.0)
    monkeypatch.setattr(controller, "divisor_that_keeps_up", lambda *_: 3.5)
    node = FirstOfFour(RunState())
    node.header.has_fixed_steps = 1
    node.exchange(1.0)
    for node.header.own_part in (2, 3):
        assert (node.part(), node.meter.controller.divisor, node.divider.shown) == (8 / 3.5, 3.5, (2, 8))
    node.header.own_part = 4
    assert (node.part(), node.meter.controller.divisor, node.divider.shown) == (8 / 3.5, 2, (4, 8))


async def test_a_run_that_began_without_dividing_keeps_the_steps_whole():
    node = FirstOfFour(RunState(begun_ms=1, adascale=Mode.ON))
    node.exchange(1.0)
    assert (node.part(), node.header.divides, node.run.state.divide) == (8, 0, Mode.OFF)


async def test_with_equal_steps_a_further_machine_helps_only_while_micro_batches_are_left(monkeypatch):
    monkeypatch.setattr(controller, "warmed_up", lambda *_: 1.0)
    node = FirstOfFour(RunState())
    node.meter.controller.divisor = 4
    node.meter.controller.estimates.compared(1.0, 1)
    node.meter.count()
    assert (node.meter.controller.next_machine(8), node.meter.controller.next_machine(4)) == pytest.approx((1, 0))
