"""A damaged file of frozen tensors never reaches the model."""

from __future__ import annotations

import pytest
import safetensors.torch
import torch
from torch import nn

from adpsgd_node.checkpoint.disk import digest_of
from adpsgd_node.checkpoint.models.frozen_file import REST_FILE, FrozenTensors, verify_frozen
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.errors import CheckpointError
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.checkpoints import flip, manifest_of


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path, keep=5)
    store.open()
    yield store
    store.close()


def model():
    network = nn.Linear(100, 100)
    network.weight.requires_grad_(False).zero_()
    return network


def frozen_file(store, name, value):
    safetensors.torch.save_file({"weight": torch.full((100, 100), value)}, store.trainer_folder / name)
    return store.trainer_folder / name


def checkpoint_with(store, path, run="run"):
    """Write a checkpoint that links to a file of the trainer, and return that link."""
    draft = store.draft()
    draft.add_extra(REST_FILE, FrozenTensors(tensors=(), files=(path.name,)).encode())
    draft.link_extra(path, digest_of(path))
    return draft.commit(manifest_of(run=run)).path / path.name


def loaded(path):
    network = model()
    with pytest.warns(RuntimeWarning) as warned:
        FrozenSaver(take_inventory(network), "").load_files([str(path)])
    return network.weight.unique().tolist(), str(warned[0].message)


@pytest.mark.parametrize("restarted", ["node", "script"])
def test_the_script_keeps_its_own_values_instead_of_damaged_ones(store, restarted) -> None:
    checkpoint_with(store, frozen_file(store, "frozen-1-0.safetensors", 1.0), run="another")
    of_trainer = frozen_file(store, "frozen-2-0.safetensors", 2.0)
    linked = [checkpoint_with(store, of_trainer) for _ in range(2)][-1]
    path = linked if restarted == "node" else of_trainer
    assert loaded(path)[0] == [2.0]
    flip(path, 5000)
    values, warning = loaded(path)
    assert values == [0.0]
    assert f"{path} is damaged" in warning
    with pytest.raises(CheckpointError, match="is damaged"):
        verify_frozen([path])


def test_an_intact_file_of_an_earlier_checkpoint_takes_its_place(store) -> None:
    earlier = checkpoint_with(store, frozen_file(store, "frozen-1-0.safetensors", 1.0))
    (store.trainer_folder / earlier.name).unlink()  # the next start has the same process id, as in a container
    path = checkpoint_with(store, frozen_file(store, earlier.name, 1.0))
    flip(path, 5000)
    values, warning = loaded(path)
    assert values == [1.0]
    assert f"the intact files in {earlier.parent}" in warning


def test_the_final_model_is_not_written_from_a_damaged_file(store) -> None:
    saver = FrozenSaver(take_inventory(model()), str(store.trainer_folder))
    saver.start()
    saver.wait_until_written(lambda: False)
    path = checkpoint_with(store, store.trainer_folder / saver.capture().files[0])
    assert saver.files_complete
    flip(path, 5000)
    assert not saver.files_complete


def test_a_single_frozen_value_that_the_run_replaces_is_reported(store) -> None:
    network, path = model(), frozen_file(store, "frozen-1-0.safetensors", 0.0)
    network.weight[0, 1] = 1.0
    with pytest.warns(RuntimeWarning, match="other values in this script"):
        FrozenSaver(take_inventory(network), "").load_files([str(path)])
