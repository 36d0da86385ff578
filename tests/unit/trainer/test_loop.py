"""A loop without a loader gets the run's steps, and every loop random numbers of its own."""

from __future__ import annotations

import gc
import random
import weakref
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.trainer.checkpoint.state import capture
from support.assigning_daemon import Script, scripts


@pytest.mark.parametrize(
    ("others", "before", "steps"), [(0, 0, range(12)), (2, 0, range(0, 12, 3)), (0, 32, range(8, 12))]
)
def test_steps_are_those_of_the_run(script: Script, others: int, before: int, steps: range) -> None:
    node, script.others = script.join(batch_size=4, before=before), others
    assert [step for step in node.steps(12) if script.train([[0]])] == list(steps)
    assert script.header.script_target == node.progress.target_samples == 48


def test_the_target_of_an_option_outweighs_that_of_the_script(script: Script) -> None:
    node = script.join(batch_size=4, target=80)
    assert [step for step in node.steps(12) if script.train([[0]])] == list(range(20))


def test_steps_over_a_loader_have_its_samples(script: Script) -> None:
    node = script.join()
    loader = node.loader(DataLoader(range(100), 8))
    batches = (batch for _ in range(100) for batch in loader)
    assert [step for step in node.steps(20) if script.train([next(batches)])] == list(range(20))
    assert script.header.script_target == script.header.samples == 100 + 7 * 8


def test_no_steps_are_no_target(script: Script) -> None:
    with pytest.raises(ConfigError, match=r"node.steps\(0\)"):
        script.join().steps(0)


def test_steps_beyond_the_target_are_named(script: Script) -> None:
    script.join(batch_size=4, target=8)
    with pytest.warns(RuntimeWarning, match=r"target of 8 samples.* train this node alone: .*node\.steps.*should_stop"):
        script.train([[0]] * 20)


def numbers() -> tuple[float, ...]:
    return torch.rand(()).item(), random.random(), np.random.random()


def seed(value: int = 0) -> None:
    torch.manual_seed(value)
    random.seed(value)
    np.random.seed(value)


def session(patch: pytest.MonkeyPatch, name: str = "n0", **options: object) -> list[tuple[float, ...]]:
    """Return the random numbers of a seeded script after `join`, and after its first step."""
    with scripts(patch) as script:
        patch.setattr(adpsgd_node.Node, "name", name)
        seed()
        script.join(**options)
        drawn = numbers()
        script.train([[0]])
        return [drawn, numbers()]


def test_random_numbers_differ_by_node_and_session_from_the_first_step_on(monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = [session(monkeypatch), session(monkeypatch, "n1"), session(monkeypatch, before=64)]
    assert len({after_join for after_join, _ in sessions}) == 1, "as for a random split"
    assert len({number for _, later in sessions for number in later}) == 9


@pytest.mark.parametrize("last", [True, False])
def test_random_numbers_go_on_from_a_checkpoint_unless_later_steps_have_drawn_them(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, last: bool
) -> None:
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1)
    seed(5)
    torch.save(capture([optimizer], lent=last), tmp_path / "state.pt")
    following = numbers()
    after_join, later = session(monkeypatch, restore=str(tmp_path / "state.pt"))
    assert after_join == session(monkeypatch)[0]
    assert (later == following) == last


def test_the_digest_of_the_first_batches_depends_on_them_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def digest(first: int) -> int:
        with scripts(monkeypatch) as script:
            script.join()
            for value in range(first, first + 5):
                script.model(torch.full((2, 1), float(value))).sum().backward()
                script.step()
            assert not script.model._forward_pre_hooks
            return script.header.batches_digest

    assert digest(0) == digest(0) != digest(1)


def test_a_generator_is_not_changed_between_its_forward_and_backward_pass(script: Script) -> None:
    critic = nn.Linear(1, 1)
    generator, optimizers = script.model, [torch.optim.SGD(critic.parameters(), lr=0.1), script.optimizer]
    script.model, script.optimizer = nn.ModuleList([generator, critic]), optimizers
    script.join()
    model_buffer, weight = script.daemon.model_buffer, generator.weight.item()
    for chunk, (first, last) in enumerate(model_buffer.layout.chunks):
        model_buffer.add_delta(chunk, np.ones(last - first, np.float32))
    optimizers[0].step()
    assert generator.weight.item() == weight
    optimizers[1].step()
    assert generator.weight.item() == pytest.approx(weight + 1)


def test_early_stopping_has_no_vote_in_past_epochs(script: Script) -> None:
    node = script.join(before=100, target=300)
    script.train(node.loader(DataLoader(range(100), 10)))
    node.end_run(vote=True)
    script.header.command = Command.STOP
    node.finish()
    assert "EndRun" not in [type(frame).__name__ for frame in script.daemon.frames]


@pytest.mark.parametrize("by", ["sampler", "batch sampler"])
def test_a_pass_that_is_given_up_frees_its_iterator_and_so_its_workers_at_once(script: Script, by: str) -> None:
    """If the garbage collector frees it, torch waits 5 s for each worker."""
    node, data = script.join(target=64), range(64)
    if by == "sampler":
        loader = DataLoader(data, 8, sampler=node.sampler(data))
    else:
        loader = DataLoader(data, batch_sampler=node.loader(DataLoader(data, 8)).batch_sampler)
    gc.disable()
    try:
        next(batches := iter(loader))
        left = weakref.ref(batches)
        del batches
        assert left() is None
    finally:
        gc.enable()
