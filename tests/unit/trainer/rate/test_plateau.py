"""The `ReduceLROnPlateau` schedulers of several nodes act as that of one machine."""

import random

import pytest
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from adpsgd_node.checkpoint.run_file import RunRecord, decode_run, encode_run
from adpsgd_node.core.run_state import Plateau, Run, RunState
from adpsgd_node.model_buffer.rank_memory import RECORD_FIELDS
from adpsgd_node.trainer.ranks.group import new_view, read_record, write_record
from adpsgd_node.trainer.rate.plateau import Channel, SharedPlateau

CUT = Plateau(cuts=1, calls=4, bad=1, cooldown=2, best=-0.5, rate=0.01)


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
