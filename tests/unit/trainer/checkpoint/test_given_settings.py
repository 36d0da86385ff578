"""Settings that a script has changed outweigh those of a checkpoint; all else is restored."""

from __future__ import annotations

import pytest
import torch

from adpsgd_node.trainer.checkpoint.given_settings import compared, note_given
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
