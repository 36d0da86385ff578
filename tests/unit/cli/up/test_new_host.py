"""Check which name and folder a machine takes on a volume that holds the folders of other hosts."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_cli.reset import start_fresh
from adpsgd_cli.up import stored_node
from adpsgd_cli.up.new_host import NameChoice, after_loss, choose_name
from adpsgd_cli.up.stored_node import Answers
from adpsgd_node.checkpoint.folders.address_file import write_address
from adpsgd_node.checkpoint.folders.lease import EXPIRES_S, Claim, Lease
from adpsgd_node.checkpoint.folders.run_folder import read_folder
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.config import runtime_dir
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.wire.model import OfferResponse
from support.checkpoints import RUN, manifest_of, model_buffer_of, write
from support.leases import as_machine, virtual_clock

RUNS = Path("runs", RUN)


class Volume:
    """Machines that share the current folder. Each runs from its choice of a name until it is stopped or vanishes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self.clock = virtual_clock(monkeypatch)
        self._leases: list[Lease] = []
        self.answers: dict[str, OfferResponse] = {}
        """What the node at each address answers."""
        reserve = Claim.reserve

        def noted(claim: Claim) -> Lease | None:
            if (lease := reserve(claim)) is not None:
                self._leases.append(lease)
                self.clock.renewed.append(claim._folder)
            return lease

        async def ask(config: NodeConfig, addresses: list[Address]) -> Answers:
            asked = config.network.seeds, addresses
            return Answers(*([self.answers[one] for one in each if one in self.answers] for each in asked))

        monkeypatch.setattr(Claim, "reserve", noted)
        monkeypatch.setattr(stored_node, "_ask", ask)

    def start(self, host: str, *, seeds: tuple[str, ...] = (), **how: bool) -> NameChoice:
        as_machine(self._monkeypatch, host)
        config = NodeConfig(name=host, run=RUN, network=NetworkConfig(seeds=seeds))
        return choose_name(config, **{"is_named": False, "per_gpu": False, "may_copy": True} | how)

    def names(self, *hosts: str, **how: bool) -> list[str]:
        return [self.start(host, **how).name for host in hosts]

    def answer(self, address: str, name: str, samples: int, begun_ms: int = 0) -> None:
        self.answers[address] = OfferResponse(
            source=NodeId(name, 1),
            phase=Phase.TRAINING if samples else Phase.IDLE,
            has_model=samples > 0,
            trained_samples=samples,
            run=RunState(begun_ms=begun_ms),
        )

    def stop_all(self) -> None:
        for lease in self._leases:
            lease.close()
        self.vanish()

    def vanish(self) -> None:
        self.clock.renewed.clear()


@pytest.fixture(autouse=True)
def volume(tmp_path: Path, monkeypatch) -> Iterator[Volume]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    volume = Volume(monkeypatch)
    yield volume
    volume.stop_all()


def store(name: str, *samples: int, generation: int = 0, begun_ms: int = 0) -> Path:
    write_run(RUNS / name, RunRecord(run_id=RUN, state=RunState(generation=generation, begun_ms=begun_ms)))
    with closing(Store(RUNS / name / "checkpoints", keep=2)) as checkpoints:
        checkpoints.open()
        for each in samples:
            write(checkpoints, model_buffer_of(1.0), manifest_of(each // 2))
    return RUNS / name


def samples_in(name: str) -> int:
    folder = read_folder(RUNS / name, lambda _: None)
    return 0 if folder is None else folder.samples


def test_machines_that_start_together_take_different_folders_and_the_furthest_first(volume) -> None:
    store("a", 100)
    store("b", 200)
    assert volume.names("x", "y", "z") == ["b", "a", "z"]
    assert samples_in("z") == 200, "it does not begin untrained"


@pytest.mark.parametrize("hosts", list(itertools.permutations("abx")), ids="".join)
def test_in_any_order_each_machine_gets_a_trained_folder_of_its_own(volume, hosts) -> None:
    store("a", 200)
    store("b", 100)
    names = volume.names(*hosts)
    assert len(set(names)) == 3
    assert all(map(samples_in, names))
    volume.stop_all()
    assert volume.names(*reversed(hosts)) == names[::-1], "and keeps it at its next start"


def test_a_machine_whose_folder_another_has_taken_takes_that_of_the_replaced_one(volume) -> None:
    store("a", 200)
    store("b", 100)
    assert volume.names("x", "a") == ["a", "b"]


def test_a_machine_keeps_the_folder_that_it_has_taken(volume) -> None:
    store("a", 100)
    assert "stopped node a" in volume.start("x").warning
    volume.stop_all()
    store("b", 200)
    assert volume.start("x") == NameChoice("a")


def test_a_machine_with_a_checkpoint_of_its_own_keeps_its_name(volume) -> None:
    store("a", 100)
    store("b", 200)
    assert volume.start("a") == NameChoice("a")
    assert volume.clock.now == 0


def test_the_same_command_twice_starts_no_second_node(volume) -> None:
    store("a", 100)
    store("b", 200)
    with closing(hold_name(runtime_dir(), RUN, "a")), closing(Claim(RUNS / "a/checkpoints").acquire()):
        assert volume.start("a") == NameChoice("a")


def test_machines_that_have_vanished_cost_one_wait_and_no_training(volume) -> None:
    store("a", 100)
    store("b", 200)
    volume.names("a", "b")
    volume.vanish()
    assert volume.names("x", "y") == ["b", "a"]
    assert volume.clock.now <= 2 * EXPIRES_S + 2  # once for each machine, as this test starts them in turn


@pytest.mark.parametrize("samples", [(100,), ()], ids=["with a checkpoint", "killed before its first checkpoint"])
def test_a_renamed_container_gets_its_folder_while_a_peer_trains(volume, samples) -> None:
    store("a", *samples)
    volume.answer("b:1", "b", 500)
    assert volume.start("x", seeds=("b:1",)).name == "a"


@pytest.mark.parametrize("seed", ["a:1", "b:1"], ids=["it is the seed", "it is another member"])
def test_a_running_member_keeps_its_name_although_a_copy_of_its_folder_is_free(volume, seed) -> None:
    write_address(store("a", 100), Address("a:1"))
    volume.answer("a:1", "a", 500)
    volume.answer("b:1", "b", 500)
    assert volume.start("x", seeds=(seed,)) == NameChoice("x")
    assert samples_in("x") == 0, "the seed has the model"


def test_the_folder_of_an_older_training_of_the_same_name_is_left_alone(volume) -> None:
    store("trial", 100, begun_ms=1000)
    volume.answer("b:1", "b", 500, begun_ms=2000)
    assert volume.start("x", seeds=("b:1",)) == NameChoice("x")


@pytest.mark.parametrize(("samples", "name"), [(500, "x"), (10, "a"), (0, "a")])
def test_a_folder_without_a_checkpoint_is_left_only_for_one_that_the_run_needs(volume, samples, name) -> None:
    store("a", 100)
    store("x")
    volume.answer("b:1", "b", samples)
    assert volume.start("x", seeds=("b:1",)).name == name


def test_a_reset_is_not_undone_by_the_folder_of_a_node_that_has_missed_it(volume) -> None:
    store("a", generation=1)
    store("b", 200)
    assert volume.names("x", "y") == ["a", "y"]
    assert samples_in("a") == samples_in("y") == 0


def test_a_fresh_start_under_a_new_name_replaces_the_training_beside_it(volume) -> None:
    store("a", 200, generation=1)
    volume.start("x", is_named=True, may_copy=False)
    start_fresh([NodeConfig(name="x", run=RUN)])
    volume.stop_all()
    assert (volume.start("y").name, samples_in("x")) == ("x", 0)


@pytest.mark.parametrize("seeds", [(), ("y:1",)], ids=["alone", "with a seed that is as new"])
def test_a_named_node_takes_no_folder_but_does_not_begin_untrained(volume, seeds) -> None:
    before = {path: path.stat().st_mtime_ns for path in store("a", 100).rglob("*")}
    volume.answer("y:1", "y", 0)
    chosen = volume.start("x", is_named=True, seeds=seeds)
    assert (chosen.name, samples_in("x")) == ("x", 100)
    assert "--fresh" in chosen.warning
    assert {path: path.stat().st_mtime_ns for path in (RUNS / "a").rglob("*")} == before


def test_a_damaged_checkpoint_is_not_copied(volume) -> None:
    def damage(path: Path) -> None:
        path.write_bytes(bytes(path.stat().st_size))

    damage(store("a", 100, 200) / "checkpoints/000002/model.safetensors")
    volume.start("x", is_named=True)
    assert samples_in("x") == 100
    shutil.rmtree(RUNS / "x")
    damage(RUNS / "a/checkpoints/000001/model.safetensors")
    with pytest.raises(ConfigError, match=r"is damaged.*would begin untrained.*--fresh"):
        volume.start("y", is_named=True)


def test_a_machine_with_a_node_for_each_gpu_takes_all_folders_of_another(volume) -> None:
    store("a-gpu0", 100)
    store("a-gpu1", 120)
    assert volume.names("x", "y", per_gpu=True) == ["a", "y"]
    assert samples_in("y-gpu0") == 120
    assert Claim(RUNS / "a-gpu1/checkpoints").acquire() is None


def test_a_node_that_has_lost_its_folder_continues_in_a_new_one(volume) -> None:
    config = NodeConfig(name="a", run=RUN)
    assert after_loss(config, store("a", 100))[0] == {"name": "a-2"}
    assert samples_in("a-2") == 100
    moved, _ = after_loss(replace(config, output=RUNS / "a"), RUNS / "a")
    assert moved == {"name": "a-3", "output": str((RUNS / "a-3").absolute())}
