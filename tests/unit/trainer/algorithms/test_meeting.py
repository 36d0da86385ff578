"""Trainers that meet to average gradients: what keeps one of them from it is told on all, as what it is."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch

from adpsgd_node.errors import PeerLostError, TrainerError
from adpsgd_node.trainer.algorithms.baselines import world as world_module
from adpsgd_node.trainer.algorithms.baselines.world import FailureReports, TrainerGroup, is_connection_error, listen
from support.trainer_world import HOST, LIMIT_S, Member

SIZE = 3


def meet(fail: Callable[[TrainerGroup], None], monkeypatch: pytest.MonkeyPatch, step: str) -> dict[int, BaseException]:
    """Connect trainers whose daemons do not answer, and call `fail` before a step of it; return errors by rank."""
    original = getattr(TrainerGroup, step)

    def failing(world: TrainerGroup, *given: Any) -> Any:
        fail(world)
        return original(world, *given)

    monkeypatch.setattr(TrainerGroup, step, failing)
    listeners = [listen(HOST) for _ in range(SIZE)]
    rendezvous = f"{HOST}:{listeners[0].getsockname()[1]}"
    members = [Member(rank, SIZE, rendezvous) for rank in range(SIZE)]
    errors: dict[int, BaseException] = {}

    def run(member: Member) -> None:
        try:
            member.world.connect(listeners[member.rank])
        except Exception as error:
            errors[member.rank] = error

    threads = [threading.Thread(target=run, args=(member,), daemon=True) for member in members]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(LIMIT_S / 2)  # less than the limits of the store and of the daemon's news
        assert not thread.is_alive(), "a trainer still waits"
    for member in members:
        member.world.close()
    return errors


@pytest.mark.parametrize("step", ["_compare", "_gloo"])
@pytest.mark.parametrize("culprit", range(SIZE))
def test_an_error_of_one_trainer_reaches_all_before_any_limit(
    culprit: int, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(world: TrainerGroup) -> None:
        if world.rank == culprit:
            raise AttributeError("no attribute 'uuid'\x1b[2J")

    errors = meet(fail, monkeypatch, step)
    assert isinstance(errors[culprit], TrainerError)
    assert isinstance(errors[culprit].__cause__, AttributeError)
    assert "AttributeError: no attribute 'uuid'" in str(errors.pop(culprit))
    assert len(errors) == SIZE - 1
    for error in errors.values():
        assert isinstance(error, PeerLostError)
        assert f"the training script at {HOST} failed with AttributeError: no attribute 'uuid'\\x1b[2J" in str(error)


def test_a_trainer_that_comes_late_is_told_too_before_the_store_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """In one process a store outlives its trainer: here it ends with the error of the one that holds it."""
    failed = threading.Event()
    original = TrainerGroup._store

    def late(world: TrainerGroup, listener: Any) -> Any:
        if world.rank == 2:
            assert failed.wait(LIMIT_S)
        return original(world, listener)

    def fail(world: TrainerGroup) -> None:
        if world.rank == 1:
            failed.set()
            raise AttributeError("uuid")

    left = threading.Event()
    wait_for_all = FailureReports._wait_for_all

    def wait(alarm: FailureReports, store: Any) -> None:
        wait_for_all(alarm, store)
        assert store.check(["heard 2"])
        left.set()

    monkeypatch.setattr(TrainerGroup, "_store", late)
    monkeypatch.setattr(FailureReports, "_wait_for_all", wait)
    errors = meet(fail, monkeypatch, "_compare")
    assert left.is_set()
    assert sorted(errors) == [0, 1, 2]
    assert all("uuid" in str(error) for error in errors.values())


def test_nobody_still_listens_for_errors_when_all_have_met(monkeypatch: pytest.MonkeyPatch) -> None:
    assert meet(lambda _: None, monkeypatch, "_compare") == {}
    for thread in threading.enumerate():
        if thread.name == "allreduce alarm":
            thread.join(LIMIT_S / 2)
            assert not thread.is_alive()


@pytest.mark.parametrize(
    ("error", "of_connection"),
    [
        (ConnectionResetError("reset"), True),
        (torch.distributed.DistNetworkError("Failed to recv, got 0 bytes"), True),
        (torch.distributed.DistStoreError("wait timeout"), True),
        (RuntimeError("[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:537] Read error"), True),
        (torch.distributed.DistBackendError("ncclRemoteError: A call failed possibly due to a network error"), True),
        (torch.distributed.DistBackendError("NCCL communicator was aborted on rank 0"), True),
        (torch.distributed.DistBackendError("ncclInvalidUsage: Duplicate GPU detected"), False),
        (torch.cuda.OutOfMemoryError("CUDA out of memory"), False),
        (RuntimeError("CUDA error: invalid device ordinal"), False),
        (AttributeError("uuid"), False),
    ],
)
def test_only_a_broken_connection_may_mean_that_another_trainer_is_gone(error: Exception, of_connection: bool) -> None:
    assert is_connection_error(error) == of_connection


@pytest.mark.parametrize(
    ("names", "on_gpu"),
    [
        (("a", "b", "c"), True),
        (("a", "b", "a"), False),
        (("a", "", "c"), False),  # an instance of a GPU, or one that nothing names
    ],
)
def test_nccl_is_used_only_where_each_trainer_has_a_gpu_of_its_own(
    names: tuple[str, ...], on_gpu: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen: dict[int, bool] = {}

    def nccl(world: TrainerGroup, store: Any) -> Any:
        chosen[world.rank] = True
        return world._gloo(store)

    given = iter(names)
    lock = threading.Lock()

    def name(_: torch.device) -> str:
        with lock:
            return next(given)

    monkeypatch.setattr(world_module, "name_gpu", name)
    monkeypatch.setattr(world_module.dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(TrainerGroup, "_nccl", nccl)
    assert meet(lambda _: None, monkeypatch, "_compare") == {}
    assert chosen == (dict.fromkeys(range(SIZE), True) if on_gpu else {})
