"""What of a model is not exchanged reaches the daemon, which can then write the same file as the trainer."""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import adpsgd_node
from adpsgd_node.checkpoint.model_file import read_header, read_metadata
from adpsgd_node.checkpoint.models.frozen_file import LOCAL_FILE, FrozenTensors
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.errors import TrainerError
from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory
from adpsgd_node.wire.trainer import FinalConsensus, Ready
from support.fake_daemon import FakeDaemon
from support.joined_script import Training, fake_daemons, until


class Whole(nn.Module):
    """A model with one tensor of each kind that a file may hold."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        self.embed = nn.Embedding(5, 4, dtype=dtype)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 5, bias=False, dtype=dtype)
        self.head.weight = self.embed.weight
        self.backbone = nn.Parameter(torch.randn(300, 100), requires_grad=False)
        self.column = nn.Parameter(torch.randn(7, 3).t(), requires_grad=False)
        self.register_buffer("mask", torch.full((3,), -torch.inf))
        self.register_buffer("queue", torch.arange(40_000))
        self.register_buffer("scratch", torch.ones(2), persistent=False)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = self.head(self.norm(self.embed(words).float()).to(self.head.weight.dtype))
        return out


start = pytest.fixture(fake_daemons)


def write_alone(daemon: FakeDaemon, rest: FrozenTensors, folder: Path, path: Path, metadata: dict) -> WholeModel:
    """Write the model as a daemon does when its script is gone: chunk by chunk out of the model buffer."""
    layout = daemon.model_buffer.layout
    whole = WholeModel(path, layout, rest.with_run_steps(daemon.steps_total), folder, metadata)
    scratch = np.empty(max(stop - start for start, stop in layout.chunks), np.float32)
    for chunk in reversed(range(len(layout.chunks))):
        whole.put(layout.chunks[chunk][0], daemon.model_buffer.read_view(chunk, scratch))
    whole.commit()
    return whole


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64], ids=str)
def test_the_daemon_alone_writes_the_same_file_to_the_byte(start, dtype: torch.dtype, tmp_path: Path) -> None:
    folder = tmp_path / "state"
    folder.mkdir()
    daemon = start(output=str(tmp_path / "out"), state_folder=str(folder))
    network = Whole(dtype)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    with adpsgd_node.join(network, optimizer):
        for _ in range(3):
            optimizer.zero_grad()
            network(torch.arange(5)).square().mean().backward()
            optimizer.step()
    daemon.join()
    frozen = FrozenTensors.decode(daemon.frame(FinalConsensus).rest)
    until(lambda: (folder / frozen.files[0]).exists())
    written = tmp_path / "out" / "model.safetensors"
    metadata = read_metadata(written)
    del metadata["aliases"]
    again = tmp_path / "again.safetensors"
    assert write_alone(daemon, frozen, folder, again, metadata).missing == ()
    assert again.read_bytes() == written.read_bytes()
    assert int.from_bytes(frozen.small["norm.num_batches_tracked"], "little") == 3


def test_what_is_nowhere_is_named_and_the_rest_is_written(start, tmp_path: Path) -> None:
    daemon, path = start(), tmp_path / "model.safetensors"
    Training(Whole()).join().detach()
    daemon.join()
    whole = write_alone(daemon, FrozenTensors.decode(daemon.frame(Ready).rest), tmp_path, path, {})
    assert whole.missing == ("backbone", "column", "queue")
    assert names_in(path) & {"embed.weight", "backbone"} == {"embed.weight"}


def names_in(path: Path) -> set[str]:
    return set(read_header(path)[0]) - {"__metadata__"}


@pytest.mark.parametrize("change", ["in place", "through data", "replaced"])
def test_only_what_has_changed_is_written_again(change: str, tmp_path: Path) -> None:
    def files_of(number: int) -> tuple[str, ...]:
        frozen.write(number, frozen.capture())
        return FrozenTensors.decode((tmp_path / LOCAL_FILE.format(number)).read_bytes()).files

    network = Whole()
    frozen = FrozenSaver(take_inventory(network), str(tmp_path))
    frozen.start()
    (first,) = frozen.capture().files
    until(lambda: not frozen._frozen._writing.is_alive())
    assert names_in(tmp_path / first) == {"backbone", "column", "queue"}
    assert files_of(1) == (first,)
    if change == "in place":
        with torch.no_grad():
            network.backbone[17, 3] += 1
    elif change == "through data":
        network.backbone.data.mul_(0.5)
    else:
        network.backbone.data = network.backbone.data + 1
    files = files_of(2)
    assert (files[0], names_in(tmp_path / files[1])) == (first, {"backbone"})
    assert files_of(3) == files, "nothing has changed since"


def test_a_disk_that_was_full_is_tried_again(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    folder.write_text("in the way")
    frozen = FrozenSaver(take_inventory(Whole()), str(folder))
    frozen.start()
    until(lambda: not frozen._frozen._writing.is_alive())
    folder.unlink()
    folder.mkdir()
    frozen.write(1, frozen.capture())
    assert names_in(folder / frozen.capture().files[0]) == {"backbone", "column", "queue"}


def test_a_buffer_that_the_script_removes_later_does_not_end_the_training(tmp_path: Path) -> None:
    network = Whole()
    frozen = FrozenSaver(take_inventory(network), str(tmp_path))
    network.mask = None
    assert set(frozen.capture().small) == {"norm.num_batches_tracked"}


@pytest.mark.parametrize(("own", "expected"), [(0, 500), (900, 900)])
def test_a_late_joiner_counts_the_batches_that_the_run_has_seen(start, own: int, expected: int) -> None:
    """With `momentum=None` a fresh counter would have the first batch replace the mean of all nodes."""
    start(adopt=lambda model_buffer: setattr(model_buffer.header, "global_steps", 500))
    network = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2, momentum=None))
    network[1].num_batches_tracked.fill_(own)
    with Training(network).join() as node:
        assert network[1].num_batches_tracked == expected
        node.detach()


def frozen_file(path: Path, value: float) -> str:
    save_file({"backbone": torch.full((300, 100), value)}, path)
    return str(path)


def test_frozen_parameters_of_an_earlier_life_are_taken_up_and_the_user_is_told(tmp_path: Path) -> None:
    network = Whole()
    frozen = FrozenSaver(take_inventory(network), "")
    files = [frozen_file(tmp_path / name, value) for name, value in (("first", 1.0), ("changed", 2.0))]

    with pytest.warns(RuntimeWarning, match=r"other values .*: backbone\. .* --run"):
        frozen.load_files(files)
    assert torch.all(network.backbone == 2.0)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        frozen.load_files(files[1:])  # nothing changes
        frozen.load_files(files[:1], asked_for=True)
    assert torch.all(network.backbone == 1.0)


def test_half_of_another_model_is_not_gone_on_with(tmp_path: Path) -> None:
    path = Path(frozen_file(tmp_path / "torn", 1.0))
    path.write_bytes(path.read_bytes()[:1000])
    with pytest.raises(TrainerError, match=f"cannot read the model's frozen parameters from {path}"):
        FrozenSaver(take_inventory(Whole()), "").load_files([str(path)])


def test_what_only_this_node_trains_is_gone_on_with_after_a_restart() -> None:
    network = Whole()
    frozen = FrozenSaver(take_inventory(network, ["embed.weight"]), "")
    trained, stored = network.embed.weight.detach().clone(), frozen.buffers()
    with torch.no_grad():
        network.embed.weight.zero_()
    frozen.load_buffers(stored)
    assert torch.equal(network.embed.weight, trained)


class Masked(nn.Module):
    """A mask of the script's making, and ranges that take their shape in the first pass."""

    def __init__(self, length: int) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 3)
        self.register_buffer("mask", torch.ones(length, length, dtype=torch.bool).tril())
        self.register_buffer("levels", torch.ones(1, dtype=torch.int32))
        self.register_buffer("ranges", torch.ones(1))


def test_a_buffer_that_the_script_has_in_another_shape_stays_and_one_reshaped_in_training_is_restored(
    tmp_path: Path,
) -> None:
    first = Masked(8)
    frozen = FrozenSaver(take_inventory(first), "")
    first.levels, first.ranges = torch.full((3,), 5, dtype=torch.int32), torch.full((3,), 7.0)
    torch.save(capture([], frozen=frozen), tmp_path / "trainer.pt")

    longer = Masked(16)  # the script was changed
    assert restore(str(tmp_path / "trainer.pt"), [], frozen=FrozenSaver(take_inventory(longer), ""))
    assert torch.equal(longer.mask, Masked(16).mask)
    assert (longer.levels.tolist(), longer.ranges.tolist()) == ([5] * 3, [7.0] * 3)
