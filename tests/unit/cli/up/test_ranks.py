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
def test_torchrun_passes_on_options_that_are_like_its_own(
    script: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (PREFIX, THREADS):
        monkeypatch.setenv(name, "1")  # restored after the test
    options = ("--run=a", "--log", "b", "--nnodes=7", "--", "-m")
    python, launcher, *arguments = with_ranks((*script, *options), "2")
    read = parse_args(arguments)
    assert (python, launcher) == ("-m", "torch.distributed.run")
    assert (read.training_script, read.module) == (script[-1], len(script) == 2)
    assert tuple(read.training_script_args) == options
    assert read.nproc_per_node == "2"
    assert read.nnodes != "7"


@pytest.mark.parametrize("ranks", [2, 10, 11, 64])
def test_torchrun_takes_any_number_of_ranks_and_needs_no_host_name(ranks: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (PREFIX, THREADS):
        monkeypatch.setenv(name, "1")
    read = parse_args(list(with_ranks(("train.py",), str(ranks))[2:]))
    assert Std.from_str(read.tee) in (Std.ALL, dict.fromkeys(range(1, ranks), Std.ALL))
    assert read.local_addr == "127.0.0.1"


@pytest.mark.parametrize("script", [("train.py", "--lr=1"), ("-m", "job.train")])
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_the_command_to_join_with_is_shown_as_it_was_typed(
    script: tuple[str, ...], ranks: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (PREFIX, THREADS):
        monkeypatch.setenv(name, "1")
    assert as_typed(with_ranks(script, ranks)) == ("--ranks", ranks, *script)


def test_several_mig_instances_are_no_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "usable_gpus", lambda _: ["MIG-a", "MIG-b"])
    with pytest.raises(ConfigError, match="--per-gpu"):
        with_ranks(("train.py",), "auto")


def test_without_a_gpu_the_error_names_the_option_that_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usable_gpu, "list_gpus", list)
    monkeypatch.setattr(usable_gpu, "_ask_torch", lambda _: (0, False))
    with pytest.raises(ConfigError, match="^--ranks auto found no GPU"):
        with_ranks(("train.py",), "auto")
