"""A script may prune while it trains; its masks are in its files, and survive a restart."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune

import adpsgd_node
from adpsgd_node.checkpoint.models.frozen_file import find_large
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.save import take_best, write_state_dict
from adpsgd_node.trainer.tensors.inventory import take_inventory
from adpsgd_node.trainer.tensors.pruning import Pruning, masks_of
from support.fake_daemon import FakeDaemon


def network() -> nn.Sequential:
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 2))
    model[0].requires_grad_(False)
    return model


def by_magnitude(model) -> None:
    prune.l1_unstructured(model[1], "weight", 0.25)


def globally(model) -> None:
    prune.global_unstructured([(layer, "weight") for layer in model], prune.L1Unstructured, amount=0.25)


def at_random(model) -> None:
    prune.random_unstructured(model[1], "weight", 0.25)
    prune.random_structured(model[2], "weight", 0.25, dim=1)


def remove(model) -> None:
    prune.remove(model[1], "weight")


def nothing(_) -> None:
    pass


PLANS = {
    "once": (nothing, by_magnitude),
    "globally, with a frozen layer": (nothing, globally, globally),
    "at random": (nothing, at_random, at_random),
    "also before join": (by_magnitude, by_magnitude, by_magnitude),
    "removed": (nothing, by_magnitude, remove),
    "removed, from before join": (by_magnitude, remove),
    "removed and pruned again": (by_magnitude, remove, by_magnitude),
}


@pytest.mark.filterwarnings("ignore:the nodes' final models have the same weights")
@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
@pytest.mark.parametrize("plan", PLANS)
def test_the_model_file_loads_into_the_pruned_model(plan: str, staged: bool, tmp_path: Path, monkeypatch) -> None:
    model, (first, *later) = network(), PLANS[plan]
    optimizer, daemon = torch.optim.SGD(model.parameters(), lr=0.1), FakeDaemon(output=str(tmp_path))
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    first(model)
    with adpsgd_node.join(model, optimizer, staged=staged):
        for change in later:
            change(model)
            for _ in range(12):
                optimizer.zero_grad()
                model(torch.randn(4, 8)).square().mean().backward()
                optimizer.step()
        trained = model(inputs := torch.randn(4, 8))
    daemon.join()
    other = network()
    for change in PLANS[plan]:
        change(other)
    other.load_state_dict(load_file(tmp_path / "model.safetensors"))
    torch.testing.assert_close(other(inputs), trained)


@contextlib.contextmanager
def started(pruning: Pruning, *, skipping: bool = False) -> Iterator[None]:
    pruning.start("run", lambda: skipping)
    try:
        yield
    finally:
        pruning.stop()


def assert_same_masks(one: nn.Module, other: nn.Module) -> None:
    assert masks_of(one)
    torch.testing.assert_close(masks_of(one), masks_of(other))


def test_all_nodes_draw_the_same_random_masks() -> None:
    models = network(), network()
    for model in models:
        with started(Pruning(model)):
            at_random(model)
    assert_same_masks(*models)


def test_the_files_of_a_checkpoint_have_the_masks_and_a_restarted_script_gets_them(tmp_path: Path) -> None:
    model = network()
    saver = FrozenSaver(take_inventory(model), str(tmp_path))
    for number in (1, 2):
        globally(model)
        saver.write(number, saver.capture())
    described = saver.capture()
    assert [each.name for each in described.tensors] == list(model.state_dict())
    assert {each.name: each.exchanged for each in described.tensors}["1.weight_orig"] == "1.weight"
    assert find_large(described, tmp_path).keys() == {each.name for each in described.tensors if not each.exchanged}

    again = network()
    saver = FrozenSaver(take_inventory(again), "")
    saver.load_files([str(tmp_path / name) for name in described.files], asked_for=True)
    for _ in range(2):
        saver.pruning.before_step(no_op=True)
        globally(again)
    saver.pruning.before_step(no_op=False)
    assert_same_masks(model, again)


@pytest.mark.parametrize("repeats", [0, 2], ids=["jumps to the run's step", "skips epochs"])
def test_a_late_script_does_not_prune_the_runs_masks_further(repeats: int) -> None:
    donor, late = network(), network()
    for model in (donor, donor, donor, late):
        by_magnitude(model)
    pruning = Pruning(late)
    late.load_state_dict(donor.state_dict())
    pruning.rewind()
    for _ in range(repeats):
        pruning.before_step(no_op=True)
        by_magnitude(late)
    pruning.before_step(no_op=False)
    assert_same_masks(donor, late)


@pytest.mark.parametrize(("skipping", "zeros"), [(True, 0), (False, 16)])
def test_only_in_a_skipped_epoch_does_remove_keep_the_runs_weights(skipping: bool, zeros: int) -> None:
    model = network()
    with started(Pruning(model), skipping=skipping):
        by_magnitude(model)
        remove(model)
    assert (model[1].weight == 0).sum() == zeros


@pytest.mark.parametrize(("before", "after"), [(nothing, by_magnitude), (by_magnitude, remove)])
def test_the_best_model_is_loaded_although_pruning_has_changed_the_names(before, after, tmp_path: Path) -> None:
    model, inputs = network(), torch.randn(4, 8)
    before(model)
    best, path = model(inputs), write_state_dict(tmp_path / "best.safetensors", model, {})
    after(model)
    for parameter in model.parameters():
        parameter.data.add_(1)
    take_best(model, path, ())
    torch.testing.assert_close(model(inputs), best)


def test_a_warning_names_the_masks_that_a_node_has_computed_itself() -> None:
    model = network()
    by_magnitude(model)
    pruning = Pruning(model)
    prune.l1_unstructured(model[2], "weight", 0.5)
    with pytest.warns(RuntimeWarning, match=r"may differ in 2\.weight_mask:"):
        pruning.warn_of_own_masks()
