"""Which processes count as ranks of one node, and what those hear that cannot."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore  # noqa: F401 - registers the backend `fake`

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.ranks.rank import this_rank

HERE = {"ADPSGD_TRAINER_SOCKET": "/run/x/daemon"}


def launched(rank: int, count: int, here: int) -> dict[str, str]:
    return {"TORCHELASTIC_RUN_ID": "none", "RANK": str(rank), "WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(here)}


@pytest.mark.parametrize(
    ("environ", "advice"),
    [
        (launched(0, 2, 2), "adpsgd-node up -- torchrun"),
        (HERE | launched(0, 8, 4), "on each machine"),
        (HERE | launched(0, 65, 65), "at most 64"),
    ],
)
def test_ranks_that_cannot_be_those_of_one_node_hear_what_to_do(environ: dict[str, str], advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        this_rank(environ)


def test_a_rank_of_torchrun_meets_rank_0_beside_the_daemons_socket() -> None:
    found = this_rank({**HERE, **launched(1, 4, 4)})
    assert found is not None
    assert (found.number, found.count, found.meeting) == (1, 4, Path("/run/x/rank0"))


@pytest.mark.parametrize("environ", [{}, {"WORLD_SIZE": "4"}, launched(0, 1, 1)])
def test_a_process_that_torchrun_did_not_multiply_is_no_rank(environ: dict[str, str]) -> None:
    assert this_rank({**HERE, **environ}) is None


def test_ranks_that_different_nodes_have_started_hear_how_to_part_them() -> None:
    """As Lightning connects the tasks of a Slurm job."""
    store = dist.HashStore()

    def join(rank: int, environ: dict[str, str]):
        dist.init_process_group("fake", store=store, rank=rank, world_size=2)
        try:
            return this_rank(environ)
        finally:
            dist.destroy_process_group()

    assert [join(rank, HERE).number for rank in range(2)] == [0, 1]
    with pytest.raises(ConfigError, match="unset SLURM_NTASKS"):
        join(1, {"ADPSGD_TRAINER_SOCKET": "/run/y/daemon"})
