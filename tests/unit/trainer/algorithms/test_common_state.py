"""After a restart, all trainers of allreduce have the state of optimizer and scheduler that one of them has saved."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from adpsgd_node.errors import WireError
from adpsgd_node.trainer.algorithms.baselines import common_state as module
from adpsgd_node.trainer.algorithms.baselines.common_state import common_state
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.checkpoint.user_state import UserState
from support.trainer_world import together


def trained(steps):
    parameter = torch.nn.Parameter(torch.ones(5, 3, dtype=torch.bfloat16))
    optimizer = torch.optim.Adam([{"params": [parameter], "table": np.arange(2), "none": torch.zeros(0, 2)}])
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [4])
    for step in range(steps):
        parameter.grad = torch.arange(15.0).view(5, 3).add(step).bfloat16()
        optimizer.step()
        scheduler.step()
    return optimizer, scheduler


def save(tmp_path, steps):
    if not steps:
        return ""
    optimizer, scheduler = trained(steps)
    torch.save(capture([optimizer], UserState({"scheduler": scheduler})), tmp_path / f"{steps}.pt")
    return str(tmp_path / f"{steps}.pt")


def agree(paths, founder=0):
    def work(member):
        return common_state(member.world, paths[member.rank], has_own_model=member.rank == founder, parameters=15)

    return together(len(paths), work)


@pytest.mark.parametrize(("saved", "founder", "expected"), [((3, 5, 0), 1, 5), ((0, 3, 5), 0, 3)])
def test_all_resume_from_the_state_of_the_node_with_the_model_or_else_of_another(
    tmp_path, monkeypatch, saved, founder, expected
) -> None:
    monkeypatch.setattr(module, "PIECE_BYTES", 20)
    paths = [save(tmp_path, steps) for steps in saved]
    right = trained(expected)[0].state_dict()
    for path, common in zip(paths, agree(paths, founder), strict=True):
        optimizer, scheduler = trained(0)
        assert restore(path, [optimizer], UserState({"scheduler": scheduler}), common=common)
        torch.testing.assert_close(optimizer.state_dict()["state"], right["state"], rtol=0, atol=0)
        assert (scheduler.last_epoch, optimizer.param_groups[0]["lr"]) == (expected, right["param_groups"][0]["lr"])


def test_without_a_readable_state_all_start_anew(tmp_path) -> None:
    (tmp_path / "state.pt").write_bytes(b"nonsense")
    with pytest.warns(RuntimeWarning, match="state.pt cannot be used"):
        assert agree([str(tmp_path / "state.pt"), ""]) == [None, None]


@pytest.mark.parametrize(
    "sent", [["dict", ["a", ["tensor", ["dtype", "int8"], [1 << 40]]]], ["dtype", "load"], ["dict", 1], {"a": 1}, 3]
)
def test_a_malformed_or_oversized_state_of_a_peer_is_refused(tmp_path, monkeypatch, sent) -> None:
    monkeypatch.setattr(module, "_encode", lambda *_: sent)
    with pytest.raises(WireError, match="sent an optimizer state that cannot be read"):
        agree([save(tmp_path, 1), ""])
