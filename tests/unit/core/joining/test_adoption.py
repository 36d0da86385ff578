from __future__ import annotations

import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.joining.adoption import (
    Adopt,
    Asker,
    Decision,
    ModelMissing,
    Offer,
    RunProgress,
    StartRun,
    Wait,
    decide,
)
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.ids import Address, NodeId

OWN = NodeId("m", 1)
RNG = random.Random(0)
OLD, NEW = RunProgress(samples=100, steps=10), RunProgress(samples=200, steps=20)


def offer(
    name: str, phase: Phase = Phase.INITIALIZING, has_model: bool = False, checkpoint: RunProgress | None = None
) -> Offer:
    return Offer(NodeId(name, 1), phase, has_model, checkpoint)


DONOR, ADOPTS = offer("z", Phase.TRAINING, True), Adopt((NodeId("z", 1),))
BEGINS, RESUMES = StartRun(), StartRun(from_checkpoint=True)


def decision(*offers: Offer, **own: Any) -> Decision | str:
    """Return what the node "m" decides, or whom it waits for."""
    decided = decide(Asker(node=OWN, **own), offers, [], RNG)
    return decided.whom if isinstance(decided, Wait) else decided


def test_node_adopts_from_whoever_has_the_model_though_there_is_a_newer_checkpoint() -> None:
    assert decision(offer("a"), DONOR) == ADOPTS
    assert decision(DONOR, offer("b", checkpoint=NEW), checkpoint=RunProgress(10**9, 10**9)) == ADOPTS


def test_smallest_name_of_those_initializing_founds_and_the_others_wait() -> None:
    assert decision() == decision(offer("z")) == decision(offer("a", Phase.IDLE)) == BEGINS
    assert decision(offer("a")) == "a"


def test_a_seed_that_looks_for_the_run_itself_is_waited_for_while_there_is_time() -> None:
    offers = [offer("a", Phase.IDLE), offer("b", Phase.JOINING)]
    assert (decision(*offers), decision(*offers, patient=False), decision(*offers, DONOR)) == ("b", BEGINS, ADOPTS)


def test_neither_the_model_nor_the_checkpoint_of_a_poisoned_node_counts() -> None:
    assert decision(offer("a", Phase.POISONED, True)) == BEGINS
    assert decision(offer("z", Phase.POISONED, True, NEW), checkpoint=OLD) == RESUMES


def test_a_node_that_leaves_is_no_donor_and_waited_for_while_it_holds_the_model() -> None:
    leaving = offer("y", Phase.DRAINING, True)
    assert (decision(leaving, checkpoint=OLD), decision(leaving, DONOR, checkpoint=OLD)) == ("y", ADOPTS)


def test_of_checkpoints_samples_decide_then_steps_and_then_the_name() -> None:
    assert decision(offer("a", checkpoint=OLD), offer("b"), checkpoint=NEW) == RESUMES
    assert decision(offer("z", checkpoint=OLD)) == decision(offer("z", checkpoint=NEW), checkpoint=OLD) == "z"
    assert decision(offer("z", checkpoint=RunProgress(samples=100, steps=11)), checkpoint=OLD) == "z"
    assert [decision(offer(name, checkpoint=OLD), checkpoint=OLD) for name in "az"] == ["a", RESUMES]


def test_members_that_the_checkpoint_names_are_waited_for_while_there_is_time() -> None:
    assert decision(checkpoint=NEW, missing=("z", "k")) == "k"
    assert decision(checkpoint=NEW, missing=("k",), patient=False) == RESUMES


def test_a_newer_checkpoint_whose_script_is_not_there_yet_is_waited_for_while_there_is_time() -> None:
    idle = offer("z", Phase.IDLE, checkpoint=NEW)
    assert (decision(idle, checkpoint=OLD), decision(idle, checkpoint=OLD, patient=False)) == ("z", RESUMES)
    for phase in (Phase.INITIALIZING, Phase.JOINING):  # its seeds may be gone for good: it will find this node
        assert decision(offer("z", phase, checkpoint=NEW), checkpoint=OLD, patient=False) == "z"


def test_all_that_have_the_model_are_donors_in_random_order() -> None:
    offers = [offer(name, Phase.TRAINING, True) for name in "abc"]
    seen = {decide(Asker(node=OWN), offers, [], random.Random(seed)) for seed in range(60)}
    assert len(seen) == 6
    assert all(isinstance(one, Adopt) and {node.name for node in one.donors} == set("abc") for one in seen)


def test_a_run_that_others_have_kept_is_never_begun_anew() -> None:
    assert decision(samples_elsewhere=640) == decision(run_has_checkpoint=True) == "earlier nodes of this run"
    assert decision(DONOR, samples_elsewhere=640) == ADOPTS
    assert decision(samples_elsewhere=640, checkpoint=OLD) == RESUMES
    assert decision(samples_elsewhere=640, patient=False) == BEGINS, "it died with them"
    out_of_patience = {"samples_elsewhere": 640, "patient": False, "run_has_checkpoint": True}
    assert decision(**out_of_patience) == decision(offer("a"), **out_of_patience) == ModelMissing()
    assert decision(offer("a", checkpoint=OLD), **out_of_patience) == "a"


def test_outbound_only_node_begins_no_run_while_another_lives_but_adopts_and_begins_one_alone() -> None:
    assert decision(offer("z", Phase.IDLE), outbound_only=True) == "z"
    assert decision(offer("z"), outbound_only=True, checkpoint=OLD) == "z"
    assert (decision(DONOR, outbound_only=True), decision(outbound_only=True)) == (ADOPTS, BEGINS)


def test_run_is_not_begun_anew_while_one_that_nobody_can_call_holds_its_model() -> None:
    hidden = (Member(NodeId("h", 1), Address("h:1"), 0, MemberState.ALIVE, Phase.TRAINING, True),)
    wait = decide(Asker(node=OWN, out_of_reach=hidden), [], (), RNG)
    assert wait.whom == "h"
    assert (decision(DONOR, out_of_reach=hidden), decision(out_of_reach=hidden, checkpoint=OLD)) == (ADOPTS, RESUMES)


def test_live_peer_that_does_not_answer_is_waited_for_because_it_may_hold_the_model() -> None:
    assert decide(Asker(node=OWN, checkpoint=NEW), [], [NodeId("y", 1)], RNG).whom == "y"
    assert decide(Asker(node=OWN), [DONOR], [NodeId("y", 1)], RNG) == ADOPTS


standings = st.none() | st.builds(RunProgress, st.integers(0, 3), st.integers(0, 3))
nodes = st.dictionaries(st.sampled_from("abcdefgh"), standings, min_size=1)


@given(nodes, st.booleans())
def test_of_nodes_that_all_see_each_other_exactly_one_founds_and_it_has_the_newest(
    checkpoints: dict[str, RunProgress | None], patient: bool
) -> None:
    decisions = {}
    for name, checkpoint in checkpoints.items():
        others = [offer(other, checkpoint=standing) for other, standing in checkpoints.items() if other != name]
        own = Asker(node=NodeId(name, 1), checkpoint=checkpoint, patient=patient)
        decisions[name] = decide(own, others, [], RNG)
    (founder,) = [name for name, each in decisions.items() if isinstance(each, StartRun)]
    held = [standing for standing in checkpoints.values() if standing is not None]
    assert decisions[founder] == StartRun(from_checkpoint=bool(held))
    assert checkpoints[founder] == (max(held) if held else None)
    waited_for = {each.whom for each in decisions.values() if isinstance(each, Wait)}
    assert waited_for <= {founder}
