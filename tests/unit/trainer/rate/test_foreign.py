"""An object is followed as a scheduler if its calls show that it is one, and is never called as a test."""

import contextlib
import select
import warnings
from types import SimpleNamespace

import pytest
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

from adpsgd_node.model_buffer.header import DataParallelRank
from support.assigning_daemon import scripts

pytestmark = pytest.mark.extended

TWO = DataParallelRank(0, 2)


class Holder:
    """Holds the optimizer through a wrapper, and passes its group and the number of the call to a function."""

    def __init__(self, script, act, calls=0):
        self.wrapper, self.act, self.calls = SimpleNamespace(inner=script.optimizer), act, calls

    def step(self):
        self.calls += 1
        self.act(self.wrapper.inner.param_groups[0], self.calls)
        return self.calls


def decay(group, _):
    group["lr"] *= 0.9


def train(script, *things, steps=8, **options):
    """Train beside a node of the same speed; return the warnings."""
    script.join(batch_size=4, place=TWO, **options)
    script.others = 1
    with warnings.catch_warnings(record=True, action="always") as said:
        for _ in range(steps):
            script.train([[0]])
            for thing in things:
                assert thing.step() == thing.calls
    return [str(one.message) for one in said]


def test_a_scheduler_of_any_class_has_the_rates_of_one_machine(script):
    rates = []
    script.optimizer.register_step_post_hook(lambda optimizer, *_: rates.append(optimizer.param_groups[0]["lr"]))
    assert not train(script, Holder(script, decay))
    assert rates == pytest.approx([0.1 * 0.9**step for step in range(0, 16, 2)])


def test_a_scheduler_that_writes_the_same_rate_reaches_its_milestone_in_time(script):
    group = script.optimizer.param_groups[0]
    assert not train(script, Holder(script, lambda group, call: group.update(lr=0.01 if call == 12 else group["lr"])))
    assert script.rates == [0.1] * 6 + [0.01] * 2
    assert script.optimizer.param_groups[0] is group


def test_a_scheduler_that_begins_after_a_warm_up_of_the_same_class_begins_in_time(script):
    warm_up = Holder(script, lambda group, call: call <= 10 and group.update(lr=call / 100))
    assert not train(script, warm_up, Holder(script, lambda group, call: call > 10 and decay(group, call)))
    assert script.rates[-1] == pytest.approx(0.1 * 0.9**4)


@pytest.mark.parametrize("resumed_at", [0, 40])
def test_a_late_scheduler_comes_to_the_runs_step_also_from_the_scripts_checkpoint(script, resumed_at):
    train(script, scheduler := Holder(script, decay, resumed_at), before=200)
    assert scheduler.calls == script.header.global_samples // 4 > 60


def test_the_decay_in_the_nodes_checkpoint_is_not_applied_twice(monkeypatch, tmp_path):
    def session(before, steps, restore=""):
        with scripts(monkeypatch) as script:
            scheduler = Holder(script, decay)
            script.join(batch_size=4, before=before, restore=restore, state_folder=str(tmp_path))
            for step in range(steps):
                script.header.save_state = int(step >= 7)
                script.train([[0]])
                scheduler.step()
            while script.header.state_saved < script.header.save_state:
                select.select([], [], [], 0.01)
            return script.rates[-1] / 0.9 ** (script.header.global_samples // 4 - 1)

    assert [session(0, 10), session(40, 5, str(tmp_path / "state-1.pt"))] == pytest.approx([0.1, 0.1])


@pytest.mark.parametrize("does", ["read the rate", "call a scheduler of torch", "call another scheduler", "backward"])
def test_other_objects_get_only_the_scripts_calls(script, does):
    inner = ExponentialLR(script.optimizer, 0.9) if "torch" in does else Holder(script, decay)
    acts = {"read the rate": lambda group, _: group["lr"], "backward": lambda *at: (decay(*at), script.backward([0]))}
    train(script, thing := Holder(script, acts.get(does, lambda *_: inner.step())))
    assert thing.calls == 8


def test_a_wrapper_that_steps_the_optimizer_in_every_third_call_is_no_scheduler(script):
    thing = Holder(script, lambda group, call: (decay(group, call), call % 3 or script.step()))
    loader = script.join(place=TWO).loader(DataLoader(range(240), 4))
    script.others, calls = 1, 0
    with pytest.warns(RuntimeWarning, match="is set by hand"):  # noqa: PT031
        for batch in loader:
            script.backward(batch)
            assert thing.step() == (calls := calls + 1)
    assert type(thing) is Holder


def test_an_object_that_has_yet_to_set_the_rate_is_named(script):
    class Milestone(Holder):
        def step(self):
            if self.calls == 40:
                self.wrapper.inner.param_groups[0]["lr"] /= 10
            return super().step()

    (said,) = train(script, Milestone(script, lambda *_: None), steps=25)
    assert "Milestone.step() can set the learning rate" in said


@pytest.mark.parametrize("entries", [39, 20])
def test_a_table_of_rates_may_end_with_the_run_but_not_half_way(script, entries):
    scheduler = Holder(script, lambda group, call: group.update(lr=([0.01] * entries)[call - 1]))
    script.join(batch_size=4, place=TWO, target=160)
    script.others = 1
    with pytest.raises(IndexError) if entries == 20 else contextlib.nullcontext():
        for _ in range(20):
            script.train([[0]])
            scheduler.step()
    assert scheduler.calls == entries + 1
