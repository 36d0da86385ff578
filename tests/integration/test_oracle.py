"""Generated scripts train on two nodes what they train on one machine, or a warning names the difference."""

from __future__ import annotations

from dataclasses import replace

import pytest
from oracle.drawing import draw, draw_0_3, draw_divided, draw_respelled
from oracle.exact import best as best_judge
from oracle.exact import judge as exact_judge
from oracle.exact import trial as exact_trial
from oracle.exact.plan import ExactPlan, draw_exact, draw_with_best
from oracle.habits import FAULTS
from oracle.judge import judge
from oracle.restarts import judge as restart_judge
from oracle.restarts import trial as restart_trial
from oracle.restarts.plan import Plan, Stop, draw_plan, draw_with_habits
from oracle.trial import run

from support import sim_device
from support.node_process import Nodes
from support.seeds import slices

pytestmark = pytest.mark.timeout(300)
BY_WARNING = {"data in order", "a counter of its own", "no optimizer step"}
"""The faults whose scripts cannot have one machine's result."""
IN_CI = {"no event": 9, "a killed node": 3}
"""Seeds whose scripts need no framework."""
EXACT_IN_CI = {
    "a wrapper, accumulation and a drained node": ExactPlan(
        supply="reads ahead", epochs=3, batches=28, accumulation=2, gain=True, event="drained"
    ),
    "a counted loop that fetches ahead, and a killed script": ExactPlan(
        loop="while", epochs=3, batches=14, schedule="by hand", validates_every=7, event="script killed"
    ),
}
HARD_EXACT_SEEDS = {
    "a sum over an epoch in which the script resumes": 1014,
    "a late node whose first own batch is the short one": 1043,
    "a sum beside a loop over the optimizers": 1048,
    "a fetch between two backward passes": 1022,
    "a step that spans a skipped epoch": 1035,
    "a second pass with gradients, and a restart": 1049,
    "whole steps that an inner loop goes through, and a restart": 3009,
    "extra samples while a slow node holds an epoch's last rows": 3040,
    "batches that are trained out of order before a stop": 3001,
    "a save before the last batches, which no step follows": 3046,
    "steps that are left after an epoch with a carried step": 5052,
    "a pass without backward after a short batch": 5150,
    "a founder that catches up after all nodes were stopped": 5081,
    "a kill just after a validation": 5155,
    "a scheduler that the script has loaded, in a counted loop": 5197,
    "the same with a prefetching thread": 6166,
    "a first kept model whose statistics the script changes": 6045,
}
RESTARTS_IN_CI = {"left epochs and a kill": 10, "replayed epochs": 7}
HARD_RESTARTS = {
    "a snapshot that is older than the left epochs": 29,
    "a dated log of an interrupted epoch": 48,
    "a cut by hand in the script's checkpoint": 69,
    "a plateau's cut after the script's checkpoint": 74,
    "rotation in missed epochs": 107,
    "a history beyond the script's checkpoint": 110,
    "--resume after the last step": 147,
    "an attribute of the data set": 165,
    "an older history": 132,
    "a newer plateau": 40,
    "a checkpoint that leaves nothing to train": 378,
    "a replayed cut by hand before the cuts of a plateau": 235,
}
HARD_SEEDS_WITH_HABITS = {
    "a plateau's cut after the checkpoints of two killed nodes": 3125,
    "the log of an interrupted epoch, without the best score": 4027,
    "a cut by hand before the first pass, beside a scheduler": 4046,
    "a rotated checkpoint of the best epoch": 4077,
    "a best epoch's checkpoint that only the replay has": 4094,
    "a resume in the last epoch of a stage": 4106,
    "a stop before the first step": 4133,
    "a slice of the loader behind the node's checkpoint": 4138,
    "a schedule that is one step behind the run": 4150,
    "too early a resume in an earlier stage": 4178,
    "too early a resume from a save after an epoch's last step": 5057,
    "a resume that replays, and then trains an epoch again": 5094,
    "a deleted checkpoint of the best epoch, whose model is in memory": 5183,
    "likewise, with a copy that cannot be stored": 7045,
    "a resume in the last epoch of a loop over phases": 7075,
    "remaining rows that are as many as those of the noise": 7155,
    "a second stop, after a save in the replay": 7094,
    "a replay whose epochs have one step each": 11034,
    "an item of an array that the script computes from too early an epoch": 8162,
}
HARD_HABITS = {
    "a cycle in a later fold": Plan(outer_loop="folds", noise="a cycle"),
    "noise in a loop that counts its batches": Plan(noise="an object", spelling=("next",)),
    "a slice of the loader within a loop of one round": Plan(
        stops=(Stop("node killed", 4, "pass ends"),),
        resumes="always",
        by_steps="with a slice of the loader",
        outer_loop="one seed",
    ),
    "a plateau and a history after too early a resume": Plan(
        nodes=2,
        stops=(Stop("node killed", 4, "epoch ends"),),
        resumes="always",
        by_steps="by the number of rows",
        schedule="plateau",
        scores=(3, 5, 7, 2, 8, 6, 1, 4),
        outputs=("history", "queued"),
        options=("--replay-epochs", "--no-adascale"),
    ),
    "a variable that the script computes from too early an epoch": Plan(
        nodes=2,
        stops=(Stop("node killed", 5, "epoch ends"),),
        resumes="always",
        by_steps="by the loader's length",
        after_pass=(("variable", ""),),
        outputs=("history",),
        options=("--replay-epochs", "--no-adascale"),
    ),
    "changes by hand after too early a resume": Plan(
        nodes=2,
        stops=(Stop("stopped", 5, "step"),),
        resumes="always",
        by_steps="by the loader's length",
        schedule="exponential",
        before_pass=(("momentum", ""),),
        after_pass=(("learning rate", "epoch % 2"), ("weight decay", "")),
        options=("--replay-epochs", "--no-adascale"),
    ),
}


async def assert_is_exact(plan: ExactPlan, nodes: Nodes) -> None:
    if plan.device != "cpu":
        sim_device.device_for_tests()
    trial = await exact_trial.run(plan, nodes)
    assert not exact_judge.judge(trial).wrong, "\n".join([str(plan), *trial.logs.values()])


@pytest.mark.extended
@pytest.mark.parametrize("plan", EXACT_IN_CI.values(), ids=EXACT_IN_CI)
async def test_each_node_makes_the_iterations_of_plain_python(nodes: Nodes, plan: ExactPlan) -> None:
    await assert_is_exact(plan, nodes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(200, at_once=1, always=7))
async def test_a_generated_script_does_exactly_what_it_does_under_plain_python(nodes: Nodes, seed: int) -> None:
    await assert_is_exact(draw_exact(seed), nodes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", HARD_EXACT_SEEDS.values(), ids=HARD_EXACT_SEEDS)
async def test_a_hard_script_does_exactly_what_it_does_under_plain_python(nodes: Nodes, seed: int) -> None:
    await assert_is_exact(draw_exact(seed), nodes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(200, at_once=1, always=7))
async def test_generated_scripts_end_with_the_same_best_model(nodes: Nodes, seed: int) -> None:
    trial = await exact_trial.run(draw_with_best(seed), nodes)
    assert not best_judge.judge(trial).wrong, "\n".join([str(trial.plan), *trial.logs.values()])


@pytest.mark.extended
@pytest.mark.parametrize("seed", IN_CI.values(), ids=IN_CI)
async def test_two_nodes_with_the_gain_train_what_one_machine_does(nodes: Nodes, seed: int) -> None:
    trial = await run(draw(seed), nodes, adascale=True)
    verdict = judge(trial)
    assert verdict.outcome == "agree", f"{verdict}\n{trial.habits}\n{trial.logs['a']}\n{trial.logs['b']}"
    assert trial.counted is not None
    assert trial.counted.extra, "the run has not used the gain"


@pytest.mark.extended
@pytest.mark.parametrize("seed", RESTARTS_IN_CI.values(), ids=RESTARTS_IN_CI)
async def test_a_restarted_script_keeps_its_setup_and_its_files(nodes: Nodes, seed: int) -> None:
    trial = await restart_trial.run(draw_plan(seed), nodes)
    assert not restart_judge.judge(trial).wrong, f"{trial.plan}\n{trial.logs['a']}"


@pytest.mark.slow
async def test_a_script_that_is_killed_just_before_it_saves_a_best_model_saves_it_after_resuming(nodes: Nodes) -> None:
    stop = Stop(how="script killed", epoch=1, point="wrote", passed=4)
    trial = await restart_trial.run(replace(draw_plan(380), nodes=1, stops=(stop,)), nodes)
    assert not restart_judge.judge(trial).wrong, "\n".join([str(trial.plan), *trial.logs.values()])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*HARD_RESTARTS.values(), *slices(200, at_once=1, always=3)])
async def test_a_script_may_be_stopped_or_killed_at_any_point(nodes: Nodes, seed: int) -> None:
    trial = await restart_trial.run(draw_plan(seed), nodes)
    assert not restart_judge.judge(trial).wrong, "\n".join([str(trial.plan), *trial.logs.values()])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*HARD_SEEDS_WITH_HABITS.values(), *slices(200, at_once=1, always=3)])
async def test_outer_loops_second_loaders_sums_and_resumes_do_not_mislead_a_restart(nodes: Nodes, seed: int) -> None:
    trial = await restart_trial.run(draw_with_habits(seed), nodes)
    assert not restart_judge.judge(trial).wrong, "\n".join([str(trial.plan), *trial.logs.values()])


@pytest.mark.slow
@pytest.mark.parametrize("plan", HARD_HABITS.values(), ids=HARD_HABITS)
async def test_a_script_with_a_hard_habit_trains_what_plain_python_does(nodes: Nodes, plan: Plan) -> None:
    trial = await restart_trial.run(plan, nodes)
    assert not restart_judge.judge(trial).wrong, trial.logs["a"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(300, at_once=1, always=5))
@pytest.mark.parametrize("generator", [draw_respelled, draw_0_3])
async def test_a_script_agrees_with_one_machine_or_warns(nodes: Nodes, generator, seed: int) -> None:
    trial = await run(generator(seed), nodes)
    assert not judge(trial).wrong, f"{trial.habits}\n{trial.logs['a']}\n{trial.logs['b']}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(300, at_once=1, always=5))
async def test_a_script_follows_the_weighted_progress_of_adascale(nodes: Nodes, seed: int) -> None:
    trial = await run(draw(seed), nodes, adascale=True)
    assert not judge(trial).wrong, f"{trial.habits}\n{trial.logs['a']}\n{trial.logs['b']}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(100, at_once=1, always=4))
async def test_a_script_whose_steps_are_divided_agrees_with_one_machine(nodes: Nodes, seed: int) -> None:
    trial = await run(draw_divided(seed), nodes, adascale=True)
    assert not judge(trial).wrong, f"{trial.habits}\n{trial.logs['a']}\n{trial.logs['b']}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [20, 70], ids=["micro-batches", "epochs of steps on a stream"])
async def test_a_loop_that_counts_its_steps_agrees_with_one_machine_after_a_restart(nodes: Nodes, seed: int) -> None:
    trial = await run(draw(seed), nodes, adascale=True)
    assert not judge(trial).wrong, f"{trial.habits}\n{trial.logs['a']}\n{trial.logs['b']}"


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_script_of_a_known_fault_has_the_right_result(nodes: Nodes, fault: str) -> None:
    trial = await run(FAULTS[fault], nodes)
    verdict = judge(trial)
    assert not verdict.wrong, f"{trial.logs['a']}\n{trial.logs['b']}"
    assert bool(verdict.warned) == (fault in BY_WARNING), verdict.warned
