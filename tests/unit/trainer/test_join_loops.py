"""Loops as people write them, from `join` on, against a daemon's end in the same process."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator

import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.errors import ConfigError, ModelError, TrainerError
from adpsgd_node.model_buffer import TrainerState
from support.fake_daemon import FakeDaemon


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDaemon]:
    served = FakeDaemon()
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(served.start()))
    yield served
    served.join()


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))


def sgd(part: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(part.parameters(), lr=0.1)


def backward(model: nn.Module) -> None:
    model(torch.ones(2, 4)).square().mean().backward()


def test_a_new_optimizer_for_an_unfrozen_layer_ends_training_by_name(daemon: FakeDaemon, model: nn.Module) -> None:
    model[0].requires_grad_(False)
    adpsgd_node.join(model, sgd(model[1]))
    model[0].requires_grad_(True)
    new = sgd(model)
    backward(model)
    weight = model[1].weight.detach().clone()
    with pytest.raises(ModelError, match="SGD optimizer that was not passed to join"):
        new.step()
    assert torch.equal(model[1].weight, weight)
    daemon.join()
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    new.step()  # on its own now


def test_a_layer_appended_after_the_last_step_does_not_pass_for_the_runs(daemon: FakeDaemon, model: nn.Module) -> None:
    node = adpsgd_node.join(model, sgd(model))
    model.append(nn.Linear(1, 1))
    with pytest.raises(ModelError, match=r"2\.weight was added to the model"):
        node.finish()


def test_the_optimizer_that_counts_can_be_named(daemon: FakeDaemon, model: nn.Module) -> None:
    often, seldom = sgd(model[0]), sgd(model[1])
    with adpsgd_node.join(model, [often, seldom], counts=often) as node:
        for optimizer in (often, often, seldom, often):
            optimizer.step()
        assert node.step == 3


def test_an_optimizer_that_counts_must_be_one_of_those_given(model: nn.Module) -> None:
    with pytest.raises(
        ConfigError, match=r"SGD optimizer in join\(\.\.\., counts=\.\.\.\) is not among the optimizers"
    ):
        adpsgd_node.join(model, sgd(model), counts=sgd(model))


@pytest.mark.slow
def test_a_compiled_step_counts(daemon: FakeDaemon, model: nn.Module) -> None:
    optimizer = sgd(model)
    compiled = torch.compile(lambda: optimizer.step(), backend="eager")
    with adpsgd_node.join(model, optimizer) as node:
        for _ in range(3):
            backward(model)
            compiled()
        assert node.step == 3


def test_a_second_join_of_one_model_leaves_its_node_whole(daemon: FakeDaemon, model: nn.Module) -> None:
    optimizer = sgd(model)
    with adpsgd_node.join(model, optimizer) as node:
        with pytest.raises(
            ConfigError,
            match=r"this model already trains as n0: call node\.detach\(\)",
        ):
            adpsgd_node.join(model, optimizer)
        backward(model)
        optimizer.step()
        assert node.step == 1


def test_a_list_of_models_is_told_of_module_dict(model: nn.Module) -> None:
    with pytest.raises(ConfigError, match="a list as model: .*ModuleDict"):
        adpsgd_node.join([model, model], sgd(model))  # type: ignore[arg-type]


def test_a_worker_that_imports_the_script_again_is_told_of_the_main_guard(
    model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    with pytest.raises(ConfigError, match='if __name__ == "__main__":'):
        adpsgd_node.join(model, sgd(model))


def test_detach_within_the_block_ends_it_quietly(daemon: FakeDaemon, model: nn.Module) -> None:
    with adpsgd_node.join(model, sgd(model)) as node:
        node.detach()
    assert node.should_stop


def test_a_failure_that_the_loop_swallowed_does_not_end_quietly(daemon: FakeDaemon, model: nn.Module) -> None:
    node = adpsgd_node.join(model, sgd(model))
    with pytest.raises(ModelError):
        sgd(model).step()
    with pytest.raises(TrainerError, match="has left the run"), node:
        pass


def test_what_a_schedule_free_optimizer_evaluates_is_agreed_on(daemon: FakeDaemon, model: nn.Module) -> None:
    class ScheduleFree(torch.optim.SGD):
        """Trains one set of parameters and evaluates another, as `schedulefree` does."""

        def eval(self) -> None:
            with torch.no_grad():
                for group in self.param_groups:
                    group["train_mode"] = False
                    for parameter in group["params"]:
                        parameter.fill_(7)

    optimizer = ScheduleFree(model.parameters(), lr=0.1)
    optimizer.param_groups[0]["train_mode"] = True
    adpsgd_node.join(model, optimizer).finish()
    assert set(daemon.model_buffer.live[:12].tolist()) == {7.0}
    assert model[0].bias.tolist() == [7.0] * 3
