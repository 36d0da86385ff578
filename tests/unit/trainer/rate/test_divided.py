"""Rates, samples and schedules of divided steps."""

from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file

from adpsgd_node.core.loop.passes import Ledger, Passes, Run
from adpsgd_node.core.loop.scheduler_calls import AHEAD_STEPS, SchedulerCalls
from adpsgd_node.core.loop.steps import ExtraSamples, Steps
from adpsgd_node.trainer.checkpoint import moments_size
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.device import marks
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.late_join.late_start import MakeUp
from adpsgd_node.trainer.late_join.moments import load_moments
from adpsgd_node.trainer.ranks.group import new_view
from adpsgd_node.trainer.rate import optimizer_time
from adpsgd_node.trainer.rate.divided import DividedRate
from adpsgd_node.trainer.rate.scaled_rate import is_adaptive, is_known
from support.fake_cuda import FakeCuda


def new_steps():
    return Steps(Passes(Ledger(use=len, put_back=len, release=list, count=abs)), 1)


def step(steps, part):
    steps.divide(part, 8)
    steps.begin()
    return steps.end()


def train(kind, parts, *, clips=False):
    """Return how far weights move on gradients that are mostly noise, and the header. A path as a part restarts."""
    weights, steps, header = torch.zeros(50_000, requires_grad=True), new_steps(), new_view()
    optimizer, draws = kind([weights], lr=1.0), torch.Generator().manual_seed(0)
    rate, header.noise, header.divides = DividedRate([optimizer], steps, header, header), 1.0, 1
    for part in parts:
        if not isinstance(part, int):
            torch.save(capture([optimizer]), part)
            optimizer, steps = kind([weights], lr=1.0), new_steps()
            assert restore(str(part), [optimizer])
            rate = DividedRate([optimizer], steps, header, header)
            continue
        steps.divide(part, 8)
        weights.grad = 0.05 + torch.randn(len(weights), generator=draws) / part**0.5
        if clips:
            torch.nn.utils.clip_grad_norm_([weights], 1.0)
        rate.before_step()
        optimizer.param_groups[0]["lr"] = rate.factor(optimizer)
        optimizer.step()
        step(steps, part)
    return weights.mean().item(), header


@pytest.mark.parametrize(
    ("kind", "clips"), [(torch.optim.SGD, False), (torch.optim.Adam, False), (torch.optim.Adam, True)]
)
def test_the_same_samples_move_the_weights_as_far_across_changes_of_the_part(kind, clips):
    moved, header = train(kind, [8] * 30 + [2] * 120 + [8] * 30, clips=clips)
    assert moved == pytest.approx(train(kind, [8] * 90, clips=clips)[0], rel=0.06)
    assert not header.keeps_whole


@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize(("first", "then"), [([8] * 30, [2] * 120), ([2] * 120, [8] * 30), ([8], [8] * 60 + [2] * 120)])
def test_a_restart_with_another_part_moves_the_weights_as_far(tmp_path, first, then, clips):
    moved, _ = train(torch.optim.Adam, [*first, tmp_path / "state.pt", *then], clips=clips)
    assert moved == pytest.approx(train(torch.optim.Adam, first + then, clips=clips)[0], rel=0.01)


@pytest.mark.parametrize(("stated", "size"), [(None, 1), ("4.0", 4), ("1e9", 16), ("nan", 1), ("-1", 1), ("x", 1)])
def test_a_late_node_takes_the_size_of_the_moments_with_them(tmp_path, stated, size):
    weights = torch.zeros(4, requires_grad=True)
    weights.grad, optimizer = torch.ones(4), torch.optim.Adam([weights])
    optimizer.step()
    moments_size.followed(optimizer, 0).step(8)
    tensors = {"0.0.exp_avg_sq": torch.ones(4), "0.0.step": torch.tensor(5000.0)}
    save_file(tensors, tmp_path / "moments", stated and {"size.0": stated})
    load_moments(tmp_path / "moments", [optimizer], 0)
    assert moments_size.followed(optimizer, 1).step(8) ** 2 == pytest.approx(size, rel=0.01)


def test_sgd_keeps_whole_steps_if_the_script_clips_its_parts(capsys):
    assert train(torch.optim.SGD, [2] * 8, clips=True)[1].keeps_whole
    assert capsys.readouterr().err.count("clipping") == 1


def hooked(optimizer):
    """Have an optimizer make steps with 2 of 8 micro-batches, and return its header."""
    steps, header = new_steps(), new_view()
    steps.divide(2, 8)
    rate = DividedRate([optimizer], steps, header, header)
    StepHooks([optimizer], rate.before_step, rate.after_step, watch_closure=rate.watch_closure)
    return header


@pytest.mark.parametrize("clips", [False, True])
def test_clipping_is_read_after_the_closure(clips):
    weights = torch.zeros(9, requires_grad=True)
    header = hooked(optimizer := torch.optim.SGD([weights]))

    def closure():
        weights.grad += 1 + weights.detach().abs() * 100
        if clips:
            torch.nn.utils.clip_grad_norm_([weights], 1.0)

    for _ in range(8):
        weights.grad = torch.ones(9)  # equal norms, as if they were clipped
        optimizer.step(closure=closure)
    assert header.keeps_whole == clips


@pytest.mark.parametrize("on_device", [False, True])
def test_the_optimizers_time_has_neither_its_closure_nor_its_wait_for_queued_work(monkeypatch, on_device):
    host, device = SimpleNamespace(now_ms=0.0), FakeCuda()
    monkeypatch.setattr(marks, "time", SimpleNamespace(monotonic=lambda: host.now_ms / 1000))
    monkeypatch.setattr(marks, "has_streams", lambda _: on_device)
    monkeypatch.setattr(torch, "get_device_module", lambda _: device.module)

    def compute(milliseconds=50):
        device.now_ms += milliseconds
        host.now_ms += 1 if on_device else milliseconds

    class Waiting(torch.optim.SGD):
        def step(self, closure):
            closure()
            compute(20)
            host.now_ms = device.now_ms

    header = hooked(optimizer := Waiting([torch.zeros(1, requires_grad=True)]))
    for _ in range(1 + optimizer_time.TIMED_STEPS):
        compute()
        optimizer.step(compute)
    assert header.optimizer_time == pytest.approx(20 / (8 * 50))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "adaptive", "known"), [("SGD8bit", False, True), ("LARS8bit", False, False), ("RMSprop8bit", True, True)]
)
def test_the_optimizers_of_bitsandbytes_are_told_apart_although_all_have_betas(name, adaptive, known):
    import bitsandbytes

    optimizer = getattr(bitsandbytes.optim, name)([torch.zeros(1, requires_grad=True)], lr=0.1, momentum=0.9)
    assert (is_adaptive(optimizer), is_known(optimizer)) == (adaptive, known)


def test_an_optimizer_of_an_unknown_kind_keeps_whole_steps(capsys):
    assert train(torch.optim.ASGD, [8])[1].keeps_whole
    assert "not known" in capsys.readouterr().err


def test_steps_without_a_loader_and_their_schedule_count_in_proportion():
    steps = new_steps()
    calls = SchedulerCalls(steps, Run(), own_position=0)
    for part in [8, 8] + [2] * 12 + [3] * 8:
        step(steps, part)
        calls.called(run := Run(2 * steps.samples, 100, 2 * steps.made))
    assert (steps.samples, calls.where(run).done) == (8, 16)


def test_a_schedule_stops_at_the_end_of_the_run():
    steps = new_steps()
    calls = SchedulerCalls(steps, Run(), own_position=0)
    for progress in range(4, 20, 4):
        step(steps, 8)
        calls.called(run := Run(progress, 14, progress))
    assert calls.where(run).done == 14


@pytest.mark.parametrize("pending_extra", [0, 10])
def test_a_schedule_waits_for_extra_samples_that_no_other_node_makes_up_for_any_more(pending_extra):
    steps, progress = new_steps(), 50  # of a node that has stopped
    calls, extras = SchedulerCalls(steps, Run(), own_position=0), ExtraSamples(steps)
    for _ in range(40):
        progress += step(steps, 8) - extras.of_step(1, 0.5, progress)
        calls.called(run := Run(progress, 200, 50 + steps.made, extra=steps.extra, pending_extra=pending_extra))
    assert calls.where(run).done - AHEAD_STEPS == progress == 70


def test_counters_of_nodes_in_lockstep_do_not_run_ahead_of_what_was_learned():
    steps, progress, counter = new_steps(), 0, 0
    extras = ExtraSamples(steps)
    for learned in range(1, 40):  # four nodes with a gain of 1, which hear of each other after each step
        steps.least = counter + 1
        progress += 4 * (step(steps, 8) - extras.of_step(1, 0.25, progress))
        counter = max(counter + 1, progress - extras.pending_extra(Run(progress, 150), 4))
        assert counter <= learned + 1


@pytest.mark.parametrize(("declared_by_others", "pending_extra"), [(31 * 31, 31 + 23), (0, 32 * 31 + 23)])
def test_the_schedule_of_the_first_node_does_not_wait_for_what_the_others_have_declared(
    declared_by_others, pending_extra
):
    steps = Steps(Passes(Ledger(use=len, put_back=len, release=list, count=abs)), 32)
    extras = ExtraSamples(steps)
    assert extras.of_step(step(steps, 8), 1 / 32, 0) == 0  # it has heard of no other node's step
    steps.divide(1, 32)

    run = Run(progress=32 * 32 - declared_by_others, extra=declared_by_others)
    assert extras.pending_extra(run, 32) == pending_extra


@pytest.mark.parametrize(("length", "gain", "made_up"), [(150, 1.0, 4), (150, 3.0, 0), (10_000, 1.0, 0), (0, 1.0, 0)])
def test_a_node_makes_up_for_its_no_op_steps_only_in_a_short_run_without_gain(length, gain, made_up):
    view = new_view()
    view.weighted_samples, view.weighted_target, view.rate_factor = 2, length, gain
    make_up, added = MakeUp(view), 0.0
    for done in range(6, 150):
        view.weighted_samples = done
        added += make_up.factor(1.0) - 1
    assert added == pytest.approx(made_up, abs=0.1)
    assert make_up.is_over


def test_a_node_makes_up_for_nothing_while_its_exchanges_are_overdue():
    view = new_view()
    view.weighted_samples, view.weighted_target, view.rate_factor, view.gain_until = 2, 150, 1.0, 10
    make_up = MakeUp(view)
    view.weighted_samples, view.step = 6, 9
    assert (raised := make_up.factor(1.0)) > 1.05
    view.step = 10  # a daemon that stalls publishes no progress, which would end the raised rate
    assert make_up.factor(1.0) == 1
    assert not make_up.is_over
    view.gain_until = 20
    assert make_up.factor(1.0) == raised
