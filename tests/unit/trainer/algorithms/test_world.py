"""Trainers that meet to average gradients: what keeps one of them from it is told on all, as what it is."""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest
import torch
import torch.distributed as dist

from adpsgd_node.errors import PeerLostError, TrainerError
from adpsgd_node.trainer.algorithms.baselines import world as world_module
from adpsgd_node.trainer.algorithms.baselines.world import (
    FailureReports,
    TrainerGroup,
    is_connection_error,
    listen,
    name_gpu,
)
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
@pytest.mark.parametrize("culprit", [0, SIZE - 1])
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


class Store:
    """The part of torch's `TCPStore` that reports use, with the order of what happens."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self._values: dict[str, str] = {}
        self._changed = threading.Condition()

    def set(self, key: str, value: str) -> None:
        with self._changed:
            self.events.append(key)
            self._values[key] = value
            self._changed.notify_all()

    def get(self, key: str) -> bytes:
        with self._changed:
            if not self._changed.wait_for(lambda: key in self._values, LIMIT_S / 3):
                raise RuntimeError("timed out")
            return self._values[key].encode()

    def wait(self, keys: list[str], *_: object) -> None:
        for key in keys:
            self.get(key)


def test_no_trainer_waits_for_others_that_end_because_of_a_failure() -> None:
    store, heard = Store(), threading.Event()
    errors: list[PeerLostError] = []

    def on_failure(error: PeerLostError) -> None:
        errors.append(error)
        heard.set()

    reports = [FailureReports(rank, 2, "n", lambda rank=rank: store.events.append(f"known {rank}")) for rank in (0, 1)]
    for each in reports:
        each.listen(store, on_failure)
    reports[1].tell(store, AttributeError("no attribute 'uuid'"))
    assert heard.wait(LIMIT_S / 3)
    assert "failed with AttributeError: no attribute 'uuid'" in str(errors[0])
    assert store.events.index("known 1") < store.events.index("failed")
    assert store.events.index("known 0") < store.events.index("heard 0")


SECOND = torch.device("cuda", 1)
UUID_OF_SECOND = "01ababab-abab-abab-abab-abababababab"


def show(monkeypatch: pytest.MonkeyPatch, **properties: object) -> None:
    """Patch torch to report these properties of a GPU."""
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(**properties))


def test_a_gpu_is_named_by_its_uuid(monkeypatch: pytest.MonkeyPatch) -> None:
    show(monkeypatch, name="NVIDIA H200", uuid=UUID(UUID_OF_SECOND))
    assert name_gpu(SECOND) == UUID_OF_SECOND
    show(monkeypatch, name="NVIDIA A100-SXM4-40GB MIG 1g.5gb", uuid=UUID(UUID_OF_SECOND))
    assert name_gpu(SECOND) == name_gpu(torch.device("cpu")) == "", "an instance of a GPU cannot take part in NCCL"


def test_a_gpu_that_nothing_names_is_no_error_but_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    show(monkeypatch, name="NVIDIA H200")  # as torch 2.4
    with pytest.warns(RuntimeWarning, match="cannot identify cuda:1") as warned:
        assert name_gpu(SECOND) == ""
    assert len(warned) == 1


class Group:
    """Stands for the process group of NCCL, as no GPU runs here."""

    Options = SimpleNamespace

    def __init__(self, store, rank, size, options, *device) -> None:
        self.given = rank, size, *device


@pytest.mark.parametrize(("second", "more"), [(Group, (torch.device("cuda:0"),)), (object, ())], ids=["2.16", "2.14"])
def test_a_group_that_binds_a_gpu_is_given_that_of_the_model(second, more, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Group, raising=False)
    monkeypatch.setattr(dist, "ProcessGroupNCCL2", second, raising=False)
    world = SimpleNamespace(rank=1, size=2, device=torch.device("cuda:0"))

    assert TrainerGroup._nccl(world, None).given == (1, 2, *more)
