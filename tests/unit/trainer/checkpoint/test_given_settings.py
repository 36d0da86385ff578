"""Settings that a script has changed outweigh those of a checkpoint; all else is restored."""

from __future__ import annotations

import hashlib

import numpy as np
import pytest
import torch

from adpsgd_node.trainer.checkpoint.optimizer_state import compared, note_given
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.checkpoint.user_state import UserState


def start(lr=0.1, weight_decay=0.0, length=10):
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(2))], lr=lr, weight_decay=weight_decay)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
    note_given([optimizer], [scheduler])
    return optimizer, scheduler


@pytest.mark.parametrize("released", [False, True])
@pytest.mark.parametrize(
    ("changed", "rate", "position", "said"),
    [
        ({}, 0.05, 5, ""),
        ({"weight_decay": 0.2}, 0.05, 5, "weight_decay from 0 to 0.2"),
        ({"lr": 0.01}, 0.01, 0, "initial_lr from 0.1 to 0.01"),
        ({"length": 20}, 0.1, 0, "schedule"),
    ],
)
def test_what_has_changed_holds(tmp_path, capsys, released, changed, rate, position, said) -> None:
    optimizer, scheduler = start()
    optimizer.param_groups[0]["params"][0].grad = torch.ones(2)
    for _ in range(5):
        optimizer.step()
        scheduler.step()
    state = capture([optimizer], UserState({"scheduler": scheduler}))
    if released:
        del state["optimizers"][0]["given"]
        rate, position, said = (0.05, 5, "") if "length" in changed else (rate, position, said)
    torch.save(state, tmp_path / "state.pt")
    optimizer, scheduler = start(**changed)
    assert restore(str(tmp_path / "state.pt"), [optimizer], UserState({"scheduler": scheduler}))
    group = optimizer.param_groups[0]
    assert (group["lr"], scheduler.last_epoch) == (pytest.approx(rate), position)
    assert group["weight_decay"] == changed.get("weight_decay", 0)
    assert optimizer.state[group["params"][0]]["step"] == 5
    lines = capsys.readouterr().err.splitlines()
    assert [said in line for line in lines] == [True] * bool(said)


def test_nodes_compare_the_first_rate_of_a_schedule() -> None:
    optimizer, _ = start()
    optimizer.param_groups[0]["lr"] = 0.0
    assert "optimizer=AdamW; lr=0.1; betas=0.9,0.999; weight_decay=0; eps=1e-08" in compared([optimizer])


def test_an_optimizer_that_the_ranks_shard_is_named(script) -> None:
    script.optimizer.consolidate_state_dict = lambda: None  # as ZeroRedundancyOptimizer has
    with pytest.warns(RuntimeWarning, match="checkpoints do not have the state of SGD"):
        script.join()


def restarted(tmp_path, make, before, after, *, released=False):
    """Save what `make(before)` has created after five steps, and return `make(after)` with that state restored."""
    optimizer, scheduler = make(before)
    note_given([optimizer], [scheduler])
    for _ in range(5):
        optimizer.step()
        scheduler.step()
    state = capture([optimizer], UserState({"scheduler": scheduler}))
    if released:  # what 0.3.0 has stored for the same script
        state["optimizers"][0]["given"] = [released]
    torch.save(state, tmp_path / "state.pt")
    optimizer, scheduler = make(after)
    note_given([optimizer], [scheduler])
    assert restore(str(tmp_path / "state.pt"), [optimizer], UserState({"scheduler": scheduler}))
    return optimizer.param_groups[0], scheduler


def with_settings(settings):
    optimizer = torch.optim.AdamW([{"params": [torch.nn.Parameter(torch.ones(2))], **settings}])
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 100)


def with_milestones(milestones):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(2))], lr=0.1)
    return optimizer, torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones)


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("betas", [0.9, 0.99], [0.8, 0.99]),
        ("mode", "original", "match_rms"),
        ("foreach", None, False),
        ("bounds", (None, 0.1), (None, 0.2)),
        ("options", {"rank": 4}, {"rank": 8}),
        ("weight_decay", np.float32(0.5), np.float32(0.25)),
        ("weight_decay", torch.tensor(0.5), torch.tensor(0.25)),
    ],
)
def test_a_changed_setting_of_any_type_holds(tmp_path, capsys, name, before, after) -> None:
    restarted(tmp_path, with_settings, {name: before}, {name: before})
    assert not capsys.readouterr().err
    group, scheduler = restarted(tmp_path, with_settings, {name: before}, {name: after})
    assert (group[name], scheduler.last_epoch) == (after, 5)
    assert f"it has changed {name} from" in capsys.readouterr().err


def test_a_setting_that_the_script_has_added_holds(tmp_path) -> None:
    group, _ = restarted(tmp_path, with_settings, {}, {"layer_scale": 0.5})
    assert group["layer_scale"] == 0.5


def test_changed_milestones_of_a_scheduler_hold(tmp_path) -> None:
    _, scheduler = restarted(tmp_path, with_milestones, [2, 8], [2, 9])
    assert (sorted(scheduler.milestones), scheduler.last_epoch) == ([2, 9], 0)


def test_an_unchanged_schedule_is_restored_from_a_checkpoint_of_the_last_release(tmp_path, capsys) -> None:
    _, scheduler = with_milestones([2, 8])
    numbers = [{key: value for key, value in scheduler.state_dict().items() if isinstance(value, int | float)}]
    given = {"lr": "0.1", "schedule": hashlib.blake2b(repr(numbers).encode(), digest_size=4).hexdigest()}
    _, scheduler = restarted(tmp_path, with_milestones, [2, 8], [2, 8], released=given)
    assert (scheduler.last_epoch, capsys.readouterr().err) == (5, "")
