"""Check the torchrun command line that `adpsgd-node up --ranks` makes, as torchrun reads it."""

from __future__ import annotations

import pytest
from torch.distributed.elastic.multiprocessing import Std
from torch.distributed.run import parse_args

from adpsgd_cli.per_gpu import usable_gpu
from adpsgd_cli.up.command import PREFIX, THREADS, with_ranks
from adpsgd_node.daemon.script.identity import as_typed
from adpsgd_node.errors import ConfigError


@pytest.mark.parametrize("script", [("train.py",), ("-m", "job.train")])
@pytest.mark.parametrize("ranks", [1, 2, 10, 11, 64])
def test_torchrun_passes_on_options_that_are_like_its_own(script, ranks, monkeypatch) -> None:
    for name in (PREFIX, THREADS):
        monkeypatch.setenv(name, "1")  # restored after the test
    options = ("--run=a", "--log", "b", "--nnodes=7", "--", "-m")
    command = with_ranks((*script, *options), str(ranks))
    assert command[:2] == ("-m", "torch.distributed.run")
    assert as_typed(command) == ("--ranks", str(ranks), *script, *options)
    read = parse_args(list(command[2:]))
    assert (read.training_script, read.module) == (script[-1], len(script) == 2)
    assert tuple(read.training_script_args) == options
    assert (read.nproc_per_node, read.local_addr) == (str(ranks), "127.0.0.1")
    assert read.nnodes != "7"
    assert ranks == 1 or Std.from_str(read.tee) in (Std.ALL, dict.fromkeys(range(1, ranks), Std.ALL))


def test_the_ranks_do_not_wait_for_those_of_a_launchers_other_machines(monkeypatch) -> None:
    for name, value in {PREFIX: "1", THREADS: "1", "PET_NNODES": "2", "PET_NPROC_PER_NODE": "8"}.items():
        monkeypatch.setenv(name, value)
    read = parse_args(list(with_ranks(("train.py",), "2")[2:]))
    assert (read.nnodes, read.nproc_per_node) == ("1", "2")


def test_several_mig_instances_are_no_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "usable_gpus", lambda _: ["MIG-a", "MIG-b"])
    with pytest.raises(ConfigError, match="--per-gpu"):
        with_ranks(("train.py",), "auto")


def test_without_a_gpu_the_error_names_the_option_that_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "list_gpus", list)
    monkeypatch.setattr(usable_gpu, "_ask_torch", lambda _: (0, False))
    with pytest.raises(ConfigError, match="^--ranks auto found no GPU"):
        with_ranks(("train.py",), "auto")
