"""What `join` accepts and refuses, and loops as people write them, against a daemon's end in the same process."""

from __future__ import annotations

import multiprocessing
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.errors import ConfigError, DaemonLostError, ModelError, SchemaMismatchError, TrainerError, WireError
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, TrainerState
from adpsgd_node.trainer.tensors.inventory import take_inventory
from adpsgd_node.wire.trainer import Failed
from support.fake_daemon import FakeDaemon
from support.joined_script import Start, Training, fake_daemons

start = pytest.fixture(fake_daemons)


@pytest.fixture
def daemon(start: Start) -> FakeDaemon:
    return start()


@pytest.fixture
def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))


def sgd(part: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(part.parameters(), lr=0.1)


def backward(model: nn.Module) -> None:
    model(torch.ones(2, 4)).square().mean().backward()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"batch_size": 0}, "batch_size=0"),
        ({"dataset_size": -1}, "dataset_size=-1"),
        ({"optimizer": []}, "no optimizer"),
        ({"optimizer": "adam"}, "a str as optimizer"),
        ({"counts": sgd(nn.Linear(1, 1))}, "SGD optimizer in .*counts="),
        ({"model": [nn.Linear(1, 1)]}, "a list as model: .*ModuleDict"),
    ],
)
def test_arguments_that_do_not_fit_are_named(model: nn.Module, arguments: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        adpsgd_node.join(**{"model": model, "optimizer": sgd(model), **arguments})


def test_a_bf16_model_cannot_be_shared(model: nn.Module) -> None:
    with pytest.raises(ModelError, match="staged=False"):
        Training(model.bfloat16()).join(staged=False)


@pytest.mark.parametrize(
    ("fields", "error", "message"),
    [
        ({"refuse_attach": Failed("SchemaMismatchError", "tensor 3")}, SchemaMismatchError, "tensor 3"),
        ({"refuse_go": Failed("SchemaMismatchError", "tensor 3")}, SchemaMismatchError, "tensor 3"),
        ({"descriptors_sent": 1}, WireError, "sent 1 file descriptors instead of 3"),
    ],
)
def test_a_refusal_to_join_is_raised_by_its_name(start: Start, model: nn.Module, fields, error, message) -> None:
    start(**fields)
    weight = model[0].weight.detach().clone()
    with pytest.raises(error, match=message):
        Training(model).join()
    assert torch.equal(model[0].weight, weight)


def test_the_model_buffer_of_another_model_is_refused(start: Start) -> None:
    start(model_buffer=SharedModelBuffer.create(Layout.build(take_inventory(nn.Linear(2, 2)).specs, 64)))
    with pytest.raises(SchemaMismatchError, match="this script's model differs"):
        Training().join()


def test_options_are_not_for_a_script_that_runs_under_a_daemon(daemon: FakeDaemon) -> None:
    with pytest.warns(RuntimeWarning, match="ignores the options seeds"):
        Training().join(seeds="a:1").detach()


@pytest.mark.parametrize(("named", "steps"), [(False, 2), (True, 3)])
def test_a_round_of_all_optimizers_is_a_step_unless_one_is_named_to_count(daemon, model, named, steps) -> None:
    often, seldom = sgd(model[0]), torch.optim.Adam(model[1].parameters())
    with adpsgd_node.join(model, [often, seldom], counts=often if named else None) as node:
        for optimizer in (often, often, seldom, often, seldom):
            optimizer.step()
        assert node.step == daemon.model_buffer.header.step == steps


def test_the_wrapped_optimizer_of_a_framework_is_found(daemon: FakeDaemon, model: nn.Module) -> None:
    wrapper = SimpleNamespace(optimizer=sgd(model))
    with adpsgd_node.join(model, wrapper) as node:
        wrapper.optimizer.step()
        assert node.step == 1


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


@pytest.mark.slow
def test_a_compiled_step_counts(daemon: FakeDaemon, model: nn.Module) -> None:
    optimizer = sgd(model)
    compiled = torch.compile(lambda: optimizer.step(), backend="eager")
    with adpsgd_node.join(model, optimizer) as node:
        for _ in range(3):
            backward(model)
            compiled()
        assert node.step == 3


def test_a_second_join_of_one_model_leaves_its_node_whole(daemon: FakeDaemon) -> None:
    run = Training()
    with run.join() as node:
        with pytest.raises(ConfigError, match=r"trains as n0: call node\.detach"):
            run.join()
        run.train()
        assert node.step == 1
        with pytest.raises(DaemonLostError, match=r"join\(\) once"):
            Training().join()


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
