"""Averaging gradients over the nodes, against DistributedDataParallel, and what it refuses."""

from __future__ import annotations

import copy
import json
import socket
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from adpsgd_node.errors import ModelError, PeerLostError, TrainerError
from adpsgd_node.model_buffer import Command
from adpsgd_node.trainer.algorithms.baselines import world as world_module
from adpsgd_node.trainer.algorithms.baselines.allreduce import BUCKET_BYTES, FIRST_BUCKET_BYTES, AllReduceStrategy, plan
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support import ddp_twin
from support.patience import on_clock
from support.trainer_world import HOST, LIMIT_S, Member, together

pytestmark = pytest.mark.extended

CPU = torch.device("cpu")


def batch_for(member: Member, number: int = 0) -> torch.Tensor:
    return torch.randn(6, 4, generator=torch.Generator().manual_seed(100 * number + member.rank))


def step(model: nn.Module, strategy: AllReduceStrategy) -> None:
    model(torch.ones(1, 2)).sum().backward()
    strategy.before_step()
    strategy.after_step()


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


# Against DistributedDataParallel


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_gradients_are_those_of_distributed_data_parallel() -> None:
    with socket.create_server((HOST, 0)) as listener, socket.create_server((HOST, 0)) as spare:
        ports = [listener.getsockname()[1], spare.getsockname()[1]]
        spare.close()
        command = [sys.executable, "-m", "support.ddp_twin"]
        processes = [
            subprocess.Popen(
                [*command, str(rank), "2", str(ports[0]), str(listener.fileno()), str(ports[1])],
                cwd=Path(ddp_twin.__file__).parents[1],
                stdout=subprocess.PIPE,
                pass_fds=[listener.fileno()] if rank == 0 else [],
            )
            for rank in range(2)
        ]
    try:
        outputs = [process.communicate(timeout=on_clock(300))[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    for output in outputs:
        worst = json.loads(output.splitlines()[-1])
        assert set(worst) == {"plain", "several passes", "clipped"}
        assert max(worst.values()) < 1e-6, worst


# Averages


def test_all_nodes_apply_the_average_gradient_and_stay_equal() -> None:
    initial = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

    def train(member: Member) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        model, alone = copy.deepcopy(initial), copy.deepcopy(initial)
        strategy, optimizer = member.average(model), torch.optim.SGD(model.parameters(), lr=0.1)
        alone(batch_for(member)).square().mean().backward()
        own = [parameter.grad.clone() for parameter in alone.parameters() if parameter.grad is not None]
        averages: list[torch.Tensor] = []
        for number in range(3):
            optimizer.zero_grad()
            model(batch_for(member, number)).square().mean().backward()
            if number == 0:
                averages = [parameter.grad.clone() for parameter in model.parameters() if parameter.grad is not None]
            strategy.before_step()
            optimizer.step()
            strategy.after_step()
        return [*own, *averages], [*(p.detach() for p in model.parameters()), *model.buffers()]

    (first, model), (second, twin), (third, triplet) = together(3, train)
    count = len(first) // 2
    for one, two, three, average in zip(first[:count], second, third, first[count:], strict=False):
        torch.testing.assert_close(average, (one + two + three) / 3)
    for one, two, three in zip(model, twin, triplet, strict=True):
        assert torch.equal(one, two)
        assert torch.equal(one, three)


def test_a_parameter_that_no_node_has_used_keeps_no_gradient_and_one_used_elsewhere_gets_the_average() -> None:
    def one_pass(member: Member) -> list[torch.Tensor | None]:
        model = nn.ModuleDict({"all": nn.Linear(3, 3), "first": nn.Linear(3, 3), "never": nn.Linear(3, 3)})
        strategy = member.average(model)
        result = model["all"](torch.ones(2, 3))
        (model["first"](result) if member.rank == 0 else result).sum().backward()
        strategy.before_step()
        return [model["first"].bias.grad, model["never"].bias.grad]

    for seen, never in together(2, one_pass):
        assert never is None
        assert seen is not None
        torch.testing.assert_close(seen, torch.full((3,), 1.0))  # (2 + 0) / 2


def test_gradients_that_did_not_come_from_backward_are_averaged_before_the_step() -> None:
    def assign(member: Member) -> torch.Tensor:
        model = nn.Linear(2, 1, bias=False)
        strategy = member.average(model)
        model.weight.grad = torch.full((1, 2), float(member.rank))
        strategy.before_step()
        return model.weight.grad

    for gradient in together(2, assign):
        torch.testing.assert_close(gradient, torch.full((1, 2), 0.5))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_gradients_of_several_backward_passes_add_up_to_the_average_of_their_sums(dtype: torch.dtype) -> None:
    def accumulate(member: Member) -> list[float]:
        model, gradients = nn.Linear(1, 1, bias=False).to(dtype), []
        strategy = member.average(model)
        for factor in (1.0, 10.0):
            (model.weight * (factor * (member.rank + 1))).sum().backward()
            gradients.append(model.weight.grad.item())
        strategy.before_step()
        return [*gradients, model.weight.grad.item()]

    assert together(2, accumulate) == [[1.5, 16.5, 16.5]] * 2  # (11 * 1 + 11 * 2) / 2


@pytest.mark.parametrize(("keeps_own", "banks"), [(False, [0.5, 0.5]), (True, [0.0, 1.0])])
def test_buffers_are_averaged_unless_they_grow_or_the_run_leaves_them_to_each_node(keeps_own: bool, banks) -> None:
    def one_pass(member: Member) -> list[list[float]]:
        model = nn.Linear(2, 1)
        model.register_buffer("scale", torch.ones(1))
        model.register_buffer("bank", torch.full((3,), float(member.rank)))
        model.norm = nn.BatchNorm1d(1, momentum=1.0)
        member.average(model)
        model.scale.resize_(3).fill_(member.rank)  # as a quantization observer does in its first forward pass
        model.norm(torch.tensor([[0.0], [2.0]]) + 10 * member.rank).sum().backward()
        return [one.tolist() for one in (model.scale, model.bank, model.norm.running_mean, model.norm.running_var)]

    for rank, buffers in enumerate(together(2, one_pass, keeps_own=keeps_own)):
        assert buffers == [[rank] * 3, [banks[rank]] * 3, [6.0], [2.0]]  # the means were 1 and 11


# The same number of steps everywhere


def test_all_nodes_stop_after_the_step_in_which_one_was_told_to() -> None:
    def train(member: Member) -> list[bool]:
        model = nn.Linear(2, 1)
        strategy = member.average(model)
        answers = []
        for number in range(3):
            if member.rank == 1 and number == 1:
                member.header.command = Command.STOP
            told = member.header.command is Command.STOP
            answers.append(strategy.agrees_to_stop(told))
            step(model, strategy)
        return [*answers, strategy.agrees_to_stop(False)]

    for answers in together(2, train):
        assert answers == [False, False, True, True]


@pytest.mark.parametrize(
    ("batches", "target", "samples"),
    [(None, 1035, [1000, 1017, 1034, 1051]), ([[8, 1, 8, 3], [9, 2, 9, 9]], 1048, [1000, 1017, 1020, 1037, 1049])],
    ids=["batches of 8 and 9", "short batches"],
)
def test_all_nodes_count_the_run_alike_and_stop_after_the_step_that_reaches_the_target(batches, target, samples):
    def train(member: Member) -> list[tuple[int, int]]:
        strategy = member.average(model := nn.Linear(2, 1), batches and partial(next, iter(batches[member.rank])))
        member.header.target_samples = target if member.rank else 0  # only one of them has a target
        counts = [strategy.totals()]
        while not strategy.agrees_to_stop(False):
            step(model, strategy)
            counts.append(strategy.totals())
        return counts

    def begun(member: Member) -> None:
        member.header.global_steps, member.header.global_samples = (100, 1000) if member.rank == 0 else (7, 7)

    assert together(2, train, before=begun) == [[(100 + 2 * at, count) for at, count in enumerate(samples)]] * 2


def test_a_node_in_another_step_than_the_others_is_an_error() -> None:
    def uneven(member: Member) -> None:
        model = nn.Linear(2, 1)
        strategy = member.average(model)
        for _ in range(2):
            model(torch.ones(1, 2)).sum().backward()
            if member.rank == 0:  # the other takes both passes to one step
                strategy.before_step()
                strategy.after_step()

    with pytest.raises(TrainerError, match="equally often"):
        together(2, uneven)


def test_waiting_for_the_others_is_not_taken_for_computing() -> None:
    def train(member: Member) -> tuple[float, float]:
        model = nn.Linear(2, 1)
        strategy = member.average(model)
        assert strategy.take_waited_s() == 0
        model(torch.ones(1, 2)).sum().backward()
        waited_s = strategy.take_waited_s()
        assert strategy.take_waited_s() == 0
        strategy.before_step()
        strategy.before_step()  # waits, as there was no pass since: but not between two steps
        return waited_s, strategy.take_waited_s()

    for in_the_pass_s, in_the_step_s in together(2, train):
        assert in_the_pass_s > 0
        assert in_the_step_s == 0


# Refused


@pytest.mark.parametrize(
    ("habit", "message"),
    [
        ("sparse", "sparse=False"),
        ("deleted by a hook", "deleted it"),
        ("local", r"parameter 1\.weight is trained, .* remove it from local"),
        ("unfrozen later", r"parameter 0\.weight"),
    ],
)
def test_a_gradient_that_cannot_be_averaged_is_refused_with_the_way_out(habit: str, message: str) -> None:
    def one_pass(member: Member) -> None:
        model = nn.Sequential(nn.Embedding(5, 2, sparse=habit == "sparse"), nn.Linear(2, 1))
        if habit == "deleted by a hook":
            for parameter in model.parameters():
                parameter.register_post_accumulate_grad_hook(lambda done: setattr(done, "grad", None))
        model[0].requires_grad_(habit != "unfrozen later")
        exchanged = take_inventory(model, local=["1.*"] if habit == "local" else []).exchanged
        strategy = AllReduceStrategy(exchanged, model, member.world, member.header)
        model.requires_grad_(True)
        model(torch.tensor([1])).sum().backward()
        strategy.before_step()

    with pytest.raises(ModelError, match=message):
        together(1, one_pass)


def test_with_thaw_a_parameter_is_averaged_once_it_is_unfrozen() -> None:
    def two_steps(member: Member) -> list[float | None]:
        model = nn.Linear(1, 1)
        model.weight.requires_grad_(False)
        strategy = member.average(model, thaw=True)
        gradients = []
        for _ in range(2):
            model(torch.full((1, 1), 1.0 + member.rank)).sum().backward()
            gradients.append(None if model.weight.grad is None else model.weight.grad.item())
            strategy.before_step()
            strategy.after_step()
            model.zero_grad()
            model.weight.requires_grad_(True)
        return gradients

    assert together(2, two_steps) == [[None, 1.5]] * 2


# Broken


def test_a_node_that_waits_for_one_that_does_not_come_raises_what_its_daemon_says_and_is_free_to_go() -> None:
    gone = threading.Event()

    def wait(member: Member) -> None:
        if member.rank == 1:
            assert gone.wait(LIMIT_S / 2)
            return
        strategy = member.average(model := nn.Linear(2, 1))
        member.link.news = PeerLostError("n1 is lost")
        for attempt in (lambda: model(torch.ones(1, 2)).sum().backward(), strategy.before_step):
            with pytest.raises(PeerLostError, match=r"^n1 is lost$"):
                attempt()
        assert not member.header.waiting
        strategy.stop()
        strategy.close()
        gone.set()

    together(2, wait)


def test_a_connection_that_breaks_is_told_as_a_lost_node_when_the_daemon_knows_of_none(monkeypatch) -> None:
    monkeypatch.setattr(world_module, "NEWS_LIMIT_S", 0.3)

    def part(member: Member) -> None:
        if member.rank == 0:  # the other one closes its connections at once
            with pytest.raises(PeerLostError, match="start all nodes again"):
                member.world.finish(member.world.start_sum(torch.zeros(3)))

    together(2, part)


class FailingWork:
    def is_completed(self) -> bool:
        raise RuntimeError("CUDA error: device-side assert triggered")


def test_an_error_of_this_trainer_s_own_device_is_not_taken_for_a_lost_node() -> None:
    with pytest.raises(TrainerError, match="CUDA error: device-side assert triggered"):
        together(1, lambda member: member.world.finish(FailingWork()))


# Where they listen


@pytest.mark.parametrize(("host", "bound"), [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("192.0.2.1", "0.0.0.0")])
def test_a_trainer_listens_at_the_address_of_its_node_and_everywhere_only_if_that_is_not_of_this_machine(
    host: str, bound: str
) -> None:
    with world_module.listen(host) as listener:
        assert listener.getsockname()[0] == bound


# Buckets


def test_buckets_hold_the_parameters_in_reverse_order_a_small_one_first() -> None:
    large = BUCKET_BYTES // 4
    sizes = [3, large - 10, 20, 5, FIRST_BUCKET_BYTES // 4]
    parameters = [torch.empty(size) for size in sizes]
    buckets = plan(parameters, CPU, extra=2)
    assert [[parameter.numel() for parameter in bucket.parameters] for bucket in buckets] == [
        [FIRST_BUCKET_BYTES // 4],
        [5, 20],
        [large - 10, 3],
    ]
    assert [bucket.extra.numel() for bucket in buckets] == [0, 0, 2]


def test_what_travels_behind_the_gradients_is_exact_whatever_their_dtype() -> None:
    buckets = plan([torch.empty(4, dtype=torch.float64)], CPU, extra=3)
    assert [(bucket.flat.dtype, bucket.flat.numel()) for bucket in buckets] == [(torch.float64, 4), (torch.float32, 3)]
