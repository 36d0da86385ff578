"""The object of `/status`."""

from __future__ import annotations

import json
import math
from dataclasses import replace

import pytest

from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.daemon.status.status_json import from_json, to_json
from support.run_pictures import TARGET, TRAINED, finished, healthy, one_dead
from support.status import example_status


def test_run_is_summed_up_over_the_members_that_train() -> None:
    status = one_dead()
    settling = replace(status.members[1], member=replace(status.members[1].member, phase=Phase.SETTLING))
    told = to_json(replace(status, members=(status.members[0], settling, *status.members[2:])))
    speeds = [entry.samples_per_s or 0.0 for entry in status.members if entry.member.name not in ("amber-2", "birch-3")]
    assert told["run_samples_per_s"] == pytest.approx(sum(speeds), abs=0.1)
    assert told["run_left_s"] == pytest.approx((TARGET - TRAINED) / sum(speeds), abs=0.1)
    assert told["run_loss"] == pytest.approx((0.42 + 0.428 + 0.432 + 0.436 + 0.44 + 0.448) / 6)


def test_the_last_loss_stays_when_the_run_is_over() -> None:
    status = finished()
    assert to_json(status)["run_loss"] == pytest.approx(0.434)
    left = tuple(replace(entry, member=replace(entry.member, state=MemberState.LEFT)) for entry in status.members[1:])
    assert to_json(replace(status, members=(status.members[0], *left)))["run_loss"] == pytest.approx(0.434)


def test_one_silence_has_one_length_wherever_it_is_told() -> None:
    status = one_dead()
    members = tuple(
        replace(entry, heard_s=52.5, gone_s=41.0) if entry.member.name == "birch-3" else entry
        for entry in status.members
    )
    status = replace(status, members=members)
    told = to_json(status)
    assert [entry["silent_s"] for entry in told["members"] if entry["silent_s"] is not None] == [53]  # type: ignore[attr-defined]
    assert [problem["problem"] for problem in told["problems"]] == ["No answer for 53 s."]  # type: ignore[attr-defined]


def test_time_left_loss_and_speed_of_a_run_are_not_known_without_a_target_or_anybody_who_trains() -> None:
    status = healthy()
    assert to_json(replace(status, samples_target=0))["run_left_s"] is None
    empty = to_json(replace(status, members=()))
    assert (empty["run_left_s"], empty["run_loss"], empty["run_samples_per_s"]) == (None, None, 0)
    unknown = tuple(replace(entry, samples_per_s=None) for entry in status.members)
    assert to_json(replace(status, members=unknown))["run_samples_per_s"] is None
    assert to_json(replace(status, members=(*unknown[1:], status.members[0])))["run_samples_per_s"] == 4210


def test_everything_known_of_a_member_and_all_that_is_logged_is_told() -> None:
    logged = (Logged("eval/loss", 0.5, 90), Logged("grad_norm", math.inf, 99))
    told = json.loads(json.dumps(to_json(replace(example_status(), logged=logged))))
    assert told["logged"] == {"eval/loss": 0.5, "grad_norm": None}
    seen = {"name": "node-9", "state": "suspect", "samples_per_s": 790.0, "heard_s": 1.5, "gone_s": 0.5}
    reported = {"version": "0.2.0", "device": "NVIDIA H200", "loss": 0.5, "checkpoint_age_s": 12.5}
    trouble = {"problem": "disk is full", "problem_kind": "storage", "stalled": True, "busy": "validation"}
    assert (seen | reported | trouble).items() <= told["members"][1].items()
    assert told["encounters"] == [{"between": ["node-0", "node-9"], "age_s": 0.2}]
    assert told["members"][0]["device"] is None


def test_the_speed_up_on_the_clock_stands_beside_worth() -> None:
    told = to_json(example_status())
    assert (told["worth"], told["clock_speed_up"]) == ({"gain": 1.75, "speed_up": 1.5, "fraction": 0.5}, 1.25)
    assert str(from_json(told).worth).startswith("1.2 times")
