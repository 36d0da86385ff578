"""The node that starts a run fixes the seed of its order, and all other scripts and ranks get that seed."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch

from adpsgd_node.core.assignment.order_seed import decode_seed
from adpsgd_node.core.run.run_state import NOTHING_KNOWN, Run, RunState
from adpsgd_node.daemon.samples import FOUNDER_S, SeedChoice
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, AssignedTable
from adpsgd_node.trainer.random_numbers.seeds import RunSeed, chosen_seed

NEW = NOTHING_KNOWN.started(1, fresh=True)


class Node:
    """A script with its daemon, for which a second passes each time that the script wakes it."""

    def __init__(self, state, *, founder=False, meanwhile=lambda: None):
        def wake() -> None:
            choice.follow(table, next(self.clock), founder=founder)

        self.run, self.clock = Run(state), itertools.count()
        table = AssignedTable(np.zeros(ASSIGNED_TABLE_BYTES, np.uint8))
        choice = SeedChoice(self.run)
        choice.begin(table)
        self.seed = RunSeed(table, wake, meanwhile, lambda: False)
        self.other_rank = RunSeed(table, None, lambda: None, lambda: False)


def test_the_first_node_fixes_the_seed_for_its_ranks_and_for_all_who_ask_later() -> None:
    first = Node(NEW, founder=True)
    assert first.seed(lambda: 7) == first.seed(lambda: 8) == first.other_rank(lambda: 9) == 7
    restarted = Node(first.run.state.started(2), founder=True)
    assert restarted.seed(lambda: pytest.fail("the seed is fixed")) == 7


def test_a_node_that_is_at_its_loader_earlier_waits_for_the_first_nodes_seed() -> None:
    first = Node(NEW, founder=True)
    second = Node(NEW, meanwhile=lambda: (first.seed(lambda: 0), second.run.hear(first.run.state)))
    assert second.seed(lambda: 99) == 0


def test_another_node_fixes_the_seed_if_the_first_one_does_not() -> None:
    second = Node(NEW)
    assert second.seed(lambda: 99) == decode_seed(NEW.merge(second.run.state).order_seed) == 99
    assert next(second.clock) > FOUNDER_S


def test_a_run_that_a_release_has_begun_gets_no_seed() -> None:
    assert Node(RunState(begun_ms=1).started(2), founder=True).seed(lambda: 7) is None


def test_a_seed_that_torch_has_drawn_is_not_the_scripts() -> None:
    assert chosen_seed(torch.Generator().manual_seed(1234).initial_seed()) == 1234
    assert min(chosen_seed(torch.Generator().seed()) for _ in range(3)) == 0
