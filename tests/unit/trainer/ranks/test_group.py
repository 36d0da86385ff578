"""Each rank gets its part of what rank 0 draws, and hears clearly when another one does something else."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from adpsgd_node.core.loop.passes import Batch, Kind
from adpsgd_node.errors import DaemonLostError, TrainerError
from adpsgd_node.model_buffer.header import Command, DataParallelRank, read_place, write_place
from adpsgd_node.model_buffer.rank_memory import RECORD_FIELDS, RECORDS, RankMemory
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.rank_roles.follow import Follow
from adpsgd_node.trainer.rank_roles.lead import Lead
from adpsgd_node.trainer.ranks import group, link
from adpsgd_node.trainer.ranks.group import new_view, read_record, write_record
from adpsgd_node.trainer.ranks.rank import Rank
from support.joined_script import new_header

RANKS = 3


def ranks(check: Any = lambda: None) -> tuple[Lead, list[Follow]]:
    """Return the groups of all ranks, without processes, daemon or model around them."""
    memory = RankMemory.create(RANKS - 1, 1, 16)

    def bare(kind: Any, number: int) -> Any:
        made = object.__new__(kind)
        group.Group.__init__(made, Rank(number, RANKS, Path()), RankMemory.attach(os.dup(memory.fd)), check)
        return made

    lead: Lead = bare(Lead, 0)
    lead._model_buffer = type("ModelBuffer", (), {"header": new_header()})()
    lead._read_header(0)
    others = [bare(Follow, number) for number in range(1, RANKS)]
    for other in others:
        other._records = other._drawn = 0
        other._meanwhile = None
    return lead, others


@pytest.mark.parametrize(
    "draw", [Batch(Kind.ASSIGNED, (range(8, 16), range(40, 48))), Batch(Kind.CHOSEN, (range(1, 9, 2),), 8), None]
)
def test_all_ranks_have_the_batch_that_rank_0_draws(draw: Batch | None) -> None:
    lead, others = ranks()
    assert [rank.relay((0, 0), lambda: draw) for rank in (lead, *others)] == [draw] * RANKS


def test_the_ranks_hear_of_the_runs_end_when_there_is_no_batch() -> None:
    lead, others = ranks()
    lead._model_buffer.header.command = Command.STOP
    for rank in (lead, *others):
        rank.relay((0, 0), lambda: None)
        assert rank.view.stopping


def test_batches_that_rank_0_alone_has_looked_at_are_left_out() -> None:
    lead, others = ranks()
    looked, trained = Batch(Kind.ASSIGNED, (range(8),)), Batch(Kind.ASSIGNED, (range(8, 16),))
    lead.relay((1, 0), lambda: looked)
    lead.relay((0, 5), lambda: trained)
    assert others[0].relay((0, 5), lambda: None) == trained


def test_a_rank_that_waits_in_vain_says_for_what(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "WAIT_LIMIT_S", 0.1)
    monkeypatch.setattr(group, "CHECK_S", 0.01)
    _, others = ranks()
    with pytest.raises(TrainerError, match=r"waited 0.1 s for another one to draw a batch"):
        others[0].relay((0, 0), lambda: None)


def test_a_rank_does_not_wait_for_one_that_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "CHECK_S", 0.01)

    def gone() -> None:
        raise DaemonLostError("another rank has ended")

    _, others = ranks(gone)
    with pytest.raises(DaemonLostError):
        others[1].before_step()


def test_a_rank_that_draws_from_other_samplers_is_told() -> None:
    lead, others = ranks()
    lead.relay((2, 0), lambda: None)
    with pytest.raises(TrainerError, match="rank 0 has begun training pass 3, and this rank pass 1"):
        others[0].relay((0, 0), lambda: None)


def test_a_late_rank_reads_each_record_that_rank_0_gives_after_the_last_step() -> None:
    lead, others = ranks()
    lead._replica, lead.sharded = object.__new__(StagedReplica), True
    lead.stop()
    tell_others = lead._replica.tell_others
    assert tell_others is not None
    for _ in range(2 * RECORDS):
        tell_others()
    assert lead._memory.records.written == RECORDS - 1, "one place is left for the last word"
    for other in others:
        other._memory.records.release(other.rank.number, 10)
    tell_others()
    assert lead._memory.records.written == RECORDS


@pytest.mark.parametrize("lead_first", [True, False])
def test_all_ranks_hear_at_the_same_call_that_their_node_leaves_between_two_steps(lead_first: bool) -> None:
    lead, others = ranks()
    header, heard = lead._model_buffer.header, []
    lead.hear_of_leaving()  # before the last step, the ranks need not have made the same calls
    for rank in (lead, *others):
        rank.view.step = 7
    for call in range(4):
        if call == 2:
            header.exit_code, header.leaving, header.command = 75, 1, Command.STOP
        for rank in (lead, *others) if lead_first else (*others, lead):
            rank.hear_of_leaving()
        heard.append({(rank.view.leaving, rank.view.stopping, rank.view.exit_code) for rank in (lead, *others)})
    assert heard == [{(0, False, 0)}] * 3 + [{(1, True, 75)}]


def test_rank_0_warns_while_it_waits_for_ranks_that_do_not_join(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "WARN_AFTER_S", 0.0)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("")
        server.listen()
        with pytest.warns(RuntimeWarning, match="for 2 other rank.*--ranks"), pytest.raises(TrainerError):
            link.accept(server, lambda: None, 0.1, missing=2)


@pytest.mark.parametrize(("published", "step", "applied"), [(4, 6, 4), (4, 7, 1), (0.5, 7, 0.5), (0, 7, 0)])
def test_all_ranks_lose_a_raised_rate_in_the_same_step(published: float, step: int, applied: float) -> None:
    header, view, record = new_header(), new_view(), np.zeros(RECORD_FIELDS, np.uint64)
    header.rate_factor, header.gain_until, header.step = published, 7, step
    write_record(record, header, 10)
    read_record(record, view)
    assert view.step_factor == header.step_factor == applied
    assert view.exchange_is_overdue == header.exchange_is_overdue == (step == 7)


def test_a_view_is_that_of_the_daemon_with_the_step_under_way() -> None:
    header, view, record = new_header(), new_view(), np.zeros(RECORD_FIELDS, np.uint64)
    header.global_steps, header.global_samples, header.target_samples = 70, 700, 710
    header.step, header.samples = 7, 60
    header.command, header.leaving, header.exit_code = Command.STOP, 1, 143
    assert read_place(header) is None
    write_place(header, DataParallelRank(2, 5))
    assert not header.assigned.reserve | header.assigned.trained_early, "the place has a word of its own"
    write_record(record, header, 10)
    read_record(record, view)
    assert (view.global_steps, view.global_samples, view.step, view.samples) == (71, 710, 8, 70)
    assert (view.command, view.leaving, view.exit_code) == (Command.STOP, 1, 143)
    assert read_place(view) == DataParallelRank(2, 5)
    assert view.stopping
    write_record(record, header, 0)
    read_record(record, view)
    assert (view.global_samples, view.step) == (700, 7), "no step is under way"
