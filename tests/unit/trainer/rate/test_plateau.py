"""The `ReduceLROnPlateau` schedulers of several nodes act as that of one machine."""

import random

import pytest
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from adpsgd_node.checkpoint.run_file import RunRecord, decode_run, encode_run
from adpsgd_node.core.run.run_state import Plateau, Run, RunState
from adpsgd_node.model_buffer.rank_memory import RECORD_FIELDS
from adpsgd_node.trainer.ranks.group import new_view, read_record, write_record
from adpsgd_node.trainer.rate.plateau import Channel, SharedPlateau

CUT = Plateau(cuts=1, calls=4, bad=1, cooldown=2, best=-0.5, rate=0.01, recent_cuts=1 << 47)


def scheduler():
    groups = [{"params": [torch.zeros(1)], "lr": rate} for rate in (0.1, 0.2)]
    return ReduceLROnPlateau(torch.optim.SGD(groups), factor=0.5, patience=1, cooldown=1, min_lr=[0, 0.02])


def node_of(run, **options):
    channel = Channel(lambda: run.state.plateau, lambda plateau: run.note(RunState(plateau=plateau)))
    node = SharedPlateau(scheduler(), channel, **options)
    node.before_step(skipping=False)
    return node


def rates(one):
    return [group["lr"] for group in one.optimizer.param_groups]


@pytest.mark.parametrize("seed", range(5))
def test_nodes_that_restart_and_call_in_any_order_have_the_rates_of_one_machine(seed):
    rng, run, alone = random.Random(seed), Run(), scheduler()
    nodes = [node_of(run) for _ in range(3)]
    for epoch in range(30):
        metric = rng.random() - epoch / 40
        alone.step(metric)
        rng.shuffle(nodes)
        for order, node in enumerate(nodes):
            node.scheduler.step(metric + order)  # only the first node's metric counts
        nodes[0] = node_of(run) if rng.random() < 0.3 else nodes[0]
        for node in nodes:
            node.before_step(skipping=False)
            assert rates(node.scheduler) == pytest.approx(rates(alone))
    assert rates(alone)[0] < 0.02


@pytest.mark.parametrize("known", range(6))
def test_the_history_in_a_newer_checkpoint_of_the_script_becomes_the_runs(known):
    run, alone, restored, metrics = Run(), scheduler(), scheduler(), [4, 3, 7, 5, 6, 2]
    killed = node_of(run)
    for metric in metrics[:known]:
        killed.scheduler.step(metric)
    for metric in metrics:
        alone.step(metric)
        restored.step(metric)
    resumed = SharedPlateau(restored, killed.channel)
    for metric in (2.5, 8, 8, 1):
        resumed.before_step(skipping=False)
        assert rates(restored) == rates(node_of(run).scheduler) == rates(alone)
        alone.step(metric)
        restored.step(metric)


def test_a_script_that_resumes_too_early_makes_no_call_of_its_checkpoints_epochs_again():
    run, alone, restored = Run(), scheduler(), scheduler()
    for metric in (3, 2, 1, 1):
        alone.step(metric)
        restored.step(metric)
    resumed = SharedPlateau(restored, node_of(run).channel, saved_epochs=4)
    for epoch in (2, 3):
        resumed.before_step(skipping=True, epoch=epoch)
        restored.step(1)
    resumed.before_step(skipping=False, epoch=4)
    assert (rates(restored), restored.last_epoch) == (rates(alone), 4)


def test_a_rate_that_the_user_has_edited_replaces_that_of_earlier_cuts():
    run = Run(RunState(plateau=CUT))
    node = node_of(run, rate_is_edited=True)
    node.scheduler.step(0.0)
    assert rates(node.scheduler) == rates(node_of(run).scheduler) == [0.1, 0.2]


def test_a_cut_outlasts_a_later_state_without_it():
    later = RunState(plateau=Plateau(calls=9))
    assert later.merge(RunState(plateau=CUT)).plateau == RunState(plateau=CUT).merge(later).plateau == CUT


def test_the_state_reaches_the_run_file_and_all_ranks():
    assert decode_run(encode_run(RunRecord(run_id="run", state=RunState(plateau=CUT)))).state.plateau == CUT
    header, view, record = new_view(), new_view(), torch.zeros(RECORD_FIELDS, dtype=torch.uint64).numpy()
    header.plateau = CUT
    write_record(record, header, 0)
    read_record(record, view)
    assert view.plateau == CUT


def restarted(run, metrics):
    """Return a node that has skipped an epoch for each of these metrics, and is about to train."""
    node = node_of(run)
    for metric in metrics:
        node.before_step(skipping=True)
        node.scheduler.step(metric)
    node.before_step(skipping=False)
    return node


@pytest.mark.parametrize("was_called", [False, True], ids=["before the call", "after the call"])
@pytest.mark.parametrize("stop", range(8))
def test_all_nodes_may_stop_at_the_end_of_any_epoch(stop, was_called):
    run, alone = Run(), scheduler()
    nodes = [node_of(run)]
    for epoch, metric in enumerate([5.0, 5.0, 5.0, 3.0, 4.0, 3.5, 4.0, 4.0, 4.0]):
        alone.step(metric)
        for node in nodes if was_called or epoch != stop else ():
            node.scheduler.step(metric)
        if epoch == stop:
            nodes = [restarted(run, [metric] * (epoch + 1)) for _ in range(2)]
        assert [rates(node.scheduler) for node in nodes] == [rates(alone)] * len(nodes)
    assert rates(alone)[0] == 0.1 / 8


@pytest.mark.parametrize("epochs", [1, 3])
def test_the_training_loss_of_a_skipped_epoch_does_not_stay_the_best_metric(epochs):
    run = Run(RunState(plateau=Plateau(calls=2, best=5.0, rate=0.1) if epochs > 1 else None))
    node = restarted(run, [0.01, 0.03, 0.02][:epochs])
    for metric in (4.0, 3.0, 2.0):
        node.scheduler.step(metric)
    assert run.state.plateau == Plateau(calls=epochs + 3, best=2.0, rate=0.1)


@pytest.mark.parametrize("checkpoint_epoch", range(8))
@pytest.mark.parametrize("hears_late", [False, True])
def test_cuts_after_the_checkpoint_wait_for_their_epochs(checkpoint_epoch, hears_late):
    def epochs_of(run, first, end, news=None):
        channel = Channel(lambda: run.state.plateau, lambda plateau: run.note(RunState(plateau=plateau)))
        node, seen = SharedPlateau(scheduler(), channel), []
        for epoch in range(end):
            node.before_step(skipping=epoch < first, epoch=epoch)
            if news is not None and epoch == first:
                run.note(news)
                node.before_step(skipping=False, epoch=epoch)
            seen.append(rates(node.scheduler))
            node.scheduler.step(1.0)
        return seen[first:]

    one_machine, killed, at_checkpoint = epochs_of(Run(), 0, 12), Run(), Run()
    epochs_of(killed, 0, 7)
    epochs_of(at_checkpoint, 0, checkpoint_epoch)
    assert killed.state.plateau.cuts == 2
    resumed = epochs_of(at_checkpoint if hears_late else killed, checkpoint_epoch, 12, news=killed.state)
    assert resumed == one_machine[checkpoint_epoch:]


def test_only_the_latest_calls_are_remembered():
    state = Plateau().with_call(3, has_cut=True).with_call(40, has_cut=True)
    assert [state.cuts_after(calls) for calls in (0, 2, 3, 39, 40, 99)] == [2, 2, 1, 1, 0, 0]
    assert state.with_call(60, has_cut=False).cuts_after(0) == 1
    assert state.with_call(10**9, has_cut=True) == Plateau(cuts=3, calls=10**9, recent_cuts=1)
