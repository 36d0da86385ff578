"""The optimizer state of a divided model has the rows of all ranks, or there is none and the daemon hears why."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.tensor import Shard

from adpsgd_node.checkpoint.extra_files import STATE_ERROR_FILE, STATE_FILE
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.ranks.sharded_state import ShardedStateSaver, save_part
from support.mesh import Mesh

MOMENTUM = torch.arange(8.0).view(4, 2)


def optimizer(rank: int) -> torch.optim.Optimizer:
    """Return an optimizer whose state gives away only this rank's rows, as a `DTensor` does."""
    parameter, whole = nn.Parameter(torch.zeros(4, 2)), MOMENTUM.clone()
    made = torch.optim.SGD([parameter], momentum=0.9)
    whole.device_mesh, whole.placements = Mesh(rank), [Shard(0)]  # type: ignore[attr-defined]
    whole.to_local = lambda: torch.chunk(MOMENTUM, 2)[rank]  # type: ignore[attr-defined]
    whole.detach = lambda: whole  # type: ignore[method-assign] # a plain tensor would lose these attributes
    made.state[parameter]["momentum_buffer"] = whole
    return made


@pytest.fixture
def saver(tmp_path: Path) -> Iterator[ShardedStateSaver]:
    """Return the saver of rank 0, which the daemon has asked for state 1."""
    header, event = Header(np.zeros(HEADER_BYTES, np.uint8)), os.eventfd(0, os.EFD_NONBLOCK)
    header.trainer_state = TrainerState.STEPPING
    made = ShardedStateSaver(str(tmp_path), header, [optimizer(0)], event)
    header.save_state = 1
    yield made
    os.close(event)


def save(saver: ShardedStateSaver, folder: Path, monkeypatch: pytest.MonkeyPatch, full: int | None) -> None:
    """Save the parts of two ranks. full: the rank that finds the disk full."""

    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    written: list[int] = []
    for rank in range(2):
        with monkeypatch.context() as patch:
            if rank == full:
                patch.setattr(os, "pwrite", refuse)
            if rank:
                save_part([optimizer(rank)], folder, 1)
                written.append(rank)
            else:
                assert saver.save_together(lambda: bool(written)) == 1
    assert saver._writing is not None
    saver._writing.join()
    assert saver._header.state_saved == 1


def test_the_state_has_the_rows_of_all_ranks(
    saver: ShardedStateSaver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(saver, tmp_path, monkeypatch, None)
    stored = torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["optimizers"][0]["state"]["state"]
    assert torch.equal(stored[0]["momentum_buffer"], MOMENTUM)
    assert [path.name for path in tmp_path.iterdir()] == [STATE_FILE.format(1)]


@pytest.mark.parametrize(("full", "why"), [(0, "No space left"), (1, "another rank could not write its part")])
def test_a_rank_whose_disk_is_full_trains_on_and_there_is_no_state(
    saver: ShardedStateSaver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: int, why: str
) -> None:
    save(saver, tmp_path, monkeypatch, full)
    assert why in (tmp_path / STATE_ERROR_FILE.format(1)).read_text()
    assert [path.name for path in tmp_path.iterdir()] == [STATE_ERROR_FILE.format(1)]
