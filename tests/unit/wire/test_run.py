from __future__ import annotations

import pytest

from adpsgd_node.core.best import Best, Choice
from adpsgd_node.core.run_state import NOTHING_KNOWN, Buffers, Finish, LostProgress, NewestCheckpoint, RunState, Target
from adpsgd_node.errors import WireError
from adpsgd_node.wire.membership import RUN
from adpsgd_node.wire.v1 import membership_pb2 as pb

STATE = RunState(
    generation=1,
    begun_ms=2,
    target=Target(3, 4),
    dataset_size=13,
    finish=Finish(5, 6, 7, "a", "0f" * 32),
    lost=LostProgress(8, 9, 10),
    newest_checkpoint=NewestCheckpoint(11, 12, "b"),
    buffers=Buffers.OWN,
    best=(Best(0.5, 20, "b", 1 << 63), Best(-1.5, 21, "a", 2)),
    best_since=6,
    target_steps=14,
    choice=Choice(2, (Best(0.5, 20, "b", 3),)),
)


def run_from_proto(message: pb.RunState) -> RunState:
    return RUN.read(message, "run")


def test_the_state_of_a_run_comes_back_as_it_was() -> None:
    sent = pb.RunState(**RUN.write(STATE))
    assert run_from_proto(pb.RunState.FromString(sent.SerializeToString())) == STATE


def test_nothing_known_is_not_sent_and_reads_as_nothing_known() -> None:
    assert RUN.write(NOTHING_KNOWN) is None
    assert run_from_proto(pb.RunState()) == NOTHING_KNOWN


def test_a_rule_for_buffers_that_is_none_is_refused_by_name() -> None:
    message = pb.RunState.FromString(b"\x60\x07")  # field 12 holds 7
    with pytest.raises(WireError, match=r"run\.buffers: 7 is not one of AVERAGED, OWN"):
        run_from_proto(message)


def test_evaluations_that_cannot_be_compared_or_are_too_many_are_refused_by_name() -> None:
    with pytest.raises(WireError, match=r"run\.best\.score: nan is not a finite number"):
        run_from_proto(pb.RunState(best=[pb.Best(score=float("nan"), node="a")]))
    with pytest.raises(WireError, match=r"run\.best: 5 exceeds the limit of 4"):
        run_from_proto(pb.RunState(best=[pb.Best(node="a")] * 5))
