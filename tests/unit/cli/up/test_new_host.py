"""Check which name and folder a machine takes on a volume that holds the folders of other hosts."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from adpsgd_cli.up import new_host
from adpsgd_cli.up.new_host import NameChoice, choose_name
from adpsgd_node.checkpoint.lock import lock_file
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import NodeId
from adpsgd_node.wire.model import OfferResponse
from support.checkpoints import RUN, manifest_of, model_buffer_of, write


@pytest.fixture(autouse=True)
def volume(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(new_host, "are_locks_shared", lambda _: True)


def store(name: str, samples: int, generation: int = 0) -> Path:
    (folder := Path("runs", RUN, name)).mkdir(parents=True)
    write_run(folder, RunRecord(run_id=RUN, state=RunState(generation=generation)))
    if samples:
        with closing(Store(folder / "checkpoints", keep=2)) as checkpoints:
            checkpoints.open()
            write(checkpoints, model_buffer_of(1.0), manifest_of(samples // 2))
    return folder


def choice(host: str, *, is_named: bool = False, per_gpu: bool = False, seeds: tuple[str, ...] = ()) -> NameChoice:
    config = NodeConfig(name=host, run=RUN, network=NetworkConfig(seeds=seeds))
    return choose_name(config, is_named=is_named, per_gpu=per_gpu)


def seed_answers(monkeypatch, name: str, samples: int) -> None:
    async def ask(_):
        phase = Phase.TRAINING if samples else Phase.IDLE
        return [OfferResponse(source=NodeId(name, 1), phase=phase, has_model=samples > 0, trained_samples=samples)]

    monkeypatch.setattr(new_host, "_ask_seeds", ask)


def test_machines_that_start_together_take_different_folders_and_the_furthest_first() -> None:
    store("a", 100)
    store("b", 200)
    assert [choice(host).name for host in ("x", "y", "z")] == ["b", "a", "z"]
    assert "starts the run untrained" in choice("z").warning


def test_a_machine_keeps_the_folder_that_it_has_taken() -> None:
    store("a", 100)
    assert "stopped node a" in choice("x").warning
    store("b", 200)
    assert choice("x") == NameChoice("a")


def test_a_machine_with_a_checkpoint_of_its_own_keeps_its_name() -> None:
    store("a", 100)
    store("b", 200)
    assert choice("a") == NameChoice("a")


def test_the_folder_of_a_running_node_is_left_alone() -> None:
    with closing(lock_file(store("a", 100) / "checkpoints/.lock")):
        chosen = choice("x")
    assert chosen.name == "x"
    assert "is in use" in chosen.warning


@pytest.mark.parametrize(("seed", "warns"), [("a", False), ("b", True)])
def test_only_a_seed_that_has_a_used_folder_spares_the_warning(monkeypatch, seed: str, warns: bool) -> None:
    seed_answers(monkeypatch, seed, 0)
    with closing(lock_file(store("a", 100) / "checkpoints/.lock")):
        chosen = choice("x", seeds=(seed,))
    assert (chosen.name, bool(chosen.warning)) == ("x", warns)


def test_a_node_stops_if_the_locks_of_other_machines_cannot_be_seen(monkeypatch) -> None:
    before = set(store("a", 100).rglob("*"))
    monkeypatch.setattr(new_host, "are_locks_shared", lambda _: False)
    with pytest.raises(ConfigError, match=r"cannot tell.*--name a.*--name x"):
        choice("x")
    assert set(Path("runs", RUN, "a").rglob("*")) == before


def test_a_reset_is_not_undone_by_the_folder_of_a_node_that_has_missed_it() -> None:
    store("a", 0, generation=1)
    store("b", 200)
    assert [choice(host).name for host in ("a", "x", "y")] == ["a", "a", "y"]


def test_a_named_node_is_warned_before_it_starts_beside_checkpoints() -> None:
    store("a", 100)
    chosen = choice("x", is_named=True)
    assert chosen.name == "x"
    assert "--name a" in chosen.warning
    assert choice("x", is_named=True, seeds=("b",)) == NameChoice("x")


@pytest.mark.parametrize(
    ("peer", "samples", "name"),
    [("b", 100, "x"), ("b", 10, "a"), ("b", 0, "a"), ("a", 0, "x")],
    ids=["a training peer", "a peer that began from zero", "a starting peer", "the folder is a copy of the peer's"],
)
def test_a_seed_that_answers_decides_whether_the_folder_is_needed(monkeypatch, peer, samples, name) -> None:
    store("a", 100)
    seed_answers(monkeypatch, peer, samples)
    assert choice("x", seeds=(peer,)).name == name


def test_a_machine_with_a_node_for_each_gpu_takes_all_folders_of_another() -> None:
    store("a-gpu0", 100)
    store("a-gpu1", 120)
    assert [choice(host, per_gpu=True).name for host in ("x", "x", "y")] == ["a", "a", "y"]
