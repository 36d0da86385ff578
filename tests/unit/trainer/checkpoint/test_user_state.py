"""What a script goes on from besides its optimizer: taken when the loop is through with a step, all or nothing."""

from __future__ import annotations

import copy
import enum
import zipfile
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.checkpoint.state import capture, read_state, restore
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.checkpoint.user_state import UserState, from_plain, load_all, to_plain
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.joined_script import new_header

Optimizer = torch.optim.Optimizer


class Halving:
    """A learning rate as an object, whose attributes are its state."""

    def __init__(self) -> None:
        self.every = 2

    def __call__(self, epoch: int) -> float:
        return 0.5 ** (epoch // self.every)


def sequential(optimizer: Optimizer) -> Any:
    parts = [schedulers.LinearLR(optimizer, 0.1, total_iters=3), schedulers.MultiStepLR(optimizer, [2, 2, 4])]
    return schedulers.SequentialLR(optimizer, parts, [3])


MAKERS: dict[str, Callable[[Optimizer], Any]] = {
    "LambdaLR": lambda o: schedulers.LambdaLR(o, Halving()),
    "MultiStepLR": lambda o: schedulers.MultiStepLR(o, [2, 5, 5, 7]),
    "SequentialLR": sequential,
    "CosineAnnealingLR": lambda o: schedulers.CosineAnnealingLR(o, 7),
    "ChainedScheduler": lambda o: schedulers.ChainedScheduler([schedulers.ConstantLR(o), schedulers.StepLR(o, 2)], o),
    "ReduceLROnPlateau": lambda o: schedulers.ReduceLROnPlateau(o, patience=1),
    "CyclicLR": lambda o: schedulers.CyclicLR(o, 0.01, 0.1, 3),
    "OneCycleLR": lambda o: schedulers.OneCycleLR(o, 0.2, total_steps=20),
}


def sgd(lr: float = 0.1) -> Optimizer:
    return torch.optim.SGD([nn.Parameter(torch.ones(3))], lr=lr, momentum=0.9)


def rates(optimizer: Optimizer, scheduler: Any, steps: int) -> list[float]:
    """Step on, with a loss that has stopped falling, and give the learning rate after each."""
    found = []
    for _ in range(steps):
        optimizer.param_groups[0]["params"][0].grad = torch.ones(3)
        optimizer.step()
        scheduler.step(*[1.0] * isinstance(scheduler, schedulers.ReduceLROnPlateau))
        found.append(optimizer.param_groups[0]["lr"])
    return found


@pytest.mark.parametrize("name", MAKERS)
def test_a_scheduler_of_any_kind_goes_on_as_if_it_had_not_stopped(name: str, tmp_path: Path) -> None:
    optimizer = sgd()
    scheduler = MAKERS[name](optimizer)
    rates(optimizer, scheduler, 4)
    torch.save(capture([optimizer], UserState({"scheduler": scheduler})), tmp_path / "trainer.pt")
    expected = rates(optimizer, scheduler, 8)

    again = sgd()
    fresh = MAKERS[name](again)
    assert restore(str(tmp_path / "trainer.pt"), [again], UserState({"scheduler": fresh}))
    assert rates(again, fresh, 8) == expected
    assert len(set(expected)) > 1


class Loader:
    """Anything with a state of its own."""

    def __init__(self, state: Any = None) -> None:
        self.state = state

    def state_dict(self) -> dict[str, Any]:
        return {"state": self.state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if str(state["state"]) == "unfit":
            raise RuntimeError("it does not fit")
        self.state = state["state"]


class Broken(Loader):
    def state_dict(self) -> dict[str, Any]:
        raise AttributeError("no cursor yet")


class Kind(enum.IntEnum):
    ONE = 1


NESTED = {
    "counter": Counter({3: 2}),
    "ordered": OrderedDict(b=1, a=(2, [3.0, None])),
    "set": {1, 2},
    "recent": deque([1, 2], maxlen=3),
    "best": np.float64(0.25),
    "order": np.arange(6).reshape(2, 3),
    5: {"adpsgd kind": "set"},
    "device": torch.device("cpu"),
    "dtype": torch.bfloat16,
    "seen": b"\x00\x01",
}


def test_nested_state_comes_back_as_what_it_was(tmp_path: Path) -> None:
    torch.save(to_plain(NESTED, "state"), tmp_path / "state.pt")
    found = from_plain(read_state(str(tmp_path / "state.pt")))
    assert np.array_equal(found.pop("order"), NESTED["order"])
    assert found == {key: value for key, value in NESTED.items() if key != "order"}
    assert [type(found[key]) for key in ("counter", "ordered", "best")] == [Counter, OrderedDict, np.float64]
    assert found["recent"].maxlen == 3
    assert to_plain(Kind.ONE, "state") == 1


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"loader": Loader({"next": [print]})}, r"state\['loader'\]\['state'\]\['next'\] is a builtin"),
        ({"loader": iter([])}, r"state\['loader'\] .* is of type list_iterator"),
        ({3: Loader()}, r"state\[3\]"),
        ({"loader": Broken()}, r"state_dict\(\) of state\['loader'\] failed: no cursor yet"),
    ],
    ids=["code", "stateless", "nameless", "broken"],
)
def test_what_cannot_be_kept_is_named_at_once(given: dict[Any, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        UserState(given)


def test_what_only_one_side_has_is_named_and_the_others_are_restored(tmp_path: Path) -> None:
    path, optimizer = tmp_path / "trainer.pt", sgd()
    scheduler = schedulers.StepLR(optimizer, 2)
    torch.save(capture([optimizer], UserState({"a": Loader(1), "gone": Loader(2), "s": scheduler})), path)
    kept, new = Loader(), Loader(9)
    other = sgd()
    user = UserState({"a": kept, "new": new, "s": schedulers.CosineAnnealingLR(other, 3)})
    with pytest.warns(RuntimeWarning, match="'gone' is in the.*'new' is not in the.*'s' is a StepLR.*CosineAnn"):
        assert restore(str(path), [other], user)
    assert (kept.state, new.state) == (1, 9)


def test_what_is_not_restored_is_named_even_if_the_optimizer_starts_anew(tmp_path: Path) -> None:
    path, optimizer = tmp_path / "trainer.pt", sgd()
    torch.save(capture([optimizer], UserState({"gone": Loader(2)})), path)
    other = torch.optim.Adam([torch.nn.Parameter(torch.zeros(2))])
    with pytest.warns(RuntimeWarning, match="starts over"), pytest.warns(RuntimeWarning, match="'gone' is in the"):
        assert not restore(str(path), [other], UserState({}))


def test_a_state_that_one_object_refuses_changes_none(tmp_path: Path) -> None:
    path, optimizer = tmp_path / "trainer.pt", sgd()
    rates(optimizer, schedulers.StepLR(optimizer, 1), 2)
    torch.save(capture([optimizer], UserState({"a": Loader(1), "b": Loader("unfit")})), path)
    first, second, other = Loader(7), Loader(8), sgd(0.5)
    before, random_before = copy.deepcopy(other.state_dict()), torch.get_rng_state()
    with pytest.warns(RuntimeWarning, match="starts over.*Loader cannot load"):
        assert not restore(str(path), [other], UserState({"a": first, "b": second}))
    assert (first.state, second.state) == (7, 8)
    assert other.state_dict() == before
    assert torch.equal(torch.get_rng_state(), random_before)


def test_counters_of_the_model_go_on_too(tmp_path: Path) -> None:
    network = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    network[1].num_batches_tracked += 12
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    torch.save(capture([optimizer], None, FrozenSaver(take_inventory(network), "")), tmp_path / "trainer.pt")
    fresh = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    frozen = FrozenSaver(take_inventory(fresh), "")
    assert restore(str(tmp_path / "trainer.pt"), [torch.optim.SGD(fresh.parameters(), lr=0.1)], None, frozen)
    assert fresh[1].num_batches_tracked == 12


@pytest.mark.parametrize("habit", ["asks", "logs", "logs, then asks", "neither"])
def test_the_state_is_that_of_a_loop_that_is_through_with_its_step(
    habit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each turn of the loop moves the optimizer, then (between logging and asking) the scheduler."""
    header, optimizer, loader = new_header(), sgd(), Loader(0)
    saver = StateSaver(str(tmp_path), header, [optimizer], -1, None, UserState({"loader": loader}))
    taken: list[Any] = []
    monkeypatch.setattr(saver, "_save", lambda number: (taken.append(loader.state), setattr(saver, "_served", number)))
    for turn in range(1, 4):
        if "asks" in habit:
            saver.loop_checked_stop()
        saver.before_step()
        if turn == 2:
            header.save_state = 1
        saver.after_step()
        if habit == "logs, then asks":
            saver.loop_logged()
        loader.state = turn
        if habit == "logs":
            saver.loop_logged()
        assert taken == ([2] if turn == 3 or (turn == 2 and habit == "logs") else [])


class Mode(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, its `str()` is not its value
    FAST = "fast"


VALUES = [np.float64(0.25), np.float32(0.25), np.int64(3), np.bool_(True), np.complex128(1j), np.str_("a")]


def adam(steps=0):
    parameter = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.Adam([parameter], lr=0.5)
    parameter.grad = torch.ones(2)
    for _ in range(steps):
        optimizer.step()
    return optimizer


def steps_of(optimizer):
    (state,) = optimizer.state.values()
    return int(state["step"])


@pytest.mark.parametrize("value", [*VALUES, np.arange(3.0), np.zeros(0), {np.int64(1): [np.float64(2)]}], ids=repr)
def test_a_value_in_an_optimizer_or_in_another_object_is_restored(tmp_path, value) -> None:
    optimizer, holder = adam(3), Loader()
    optimizer.param_groups[0]["extra"] = value
    torch.save(capture([optimizer], UserState({"holder": Loader(value)})), tmp_path / "state.pt")
    optimizer = adam()
    assert restore(str(tmp_path / "state.pt"), [optimizer], UserState({"holder": holder}))
    assert steps_of(optimizer) == 3
    np.testing.assert_equal(optimizer.param_groups[0]["extra"], value)
    np.testing.assert_equal(holder.state, value)


def test_a_member_of_an_enum_is_stored_as_its_value() -> None:
    assert capture([], UserState({"holder": Loader(Mode.FAST)}))["user"]["holder"]["state"] == {"state": "fast"}


def test_a_file_with_a_numpy_rate_is_plain_to_torch(tmp_path) -> None:
    optimizer = adam(1)
    optimizer.param_groups[0]["lr"] = np.cos(1.0)
    torch.save(capture([optimizer]), tmp_path / "state.pt")
    (entry,) = torch.load(tmp_path / "state.pt", weights_only=True)["optimizers"]
    assert entry["state"]["param_groups"][0]["lr"] == np.cos(1.0)


def write_as_released(path, value, module=b"numpy._core"):
    """Write a state with a pickled numpy value, as releases up to 0.3.0 did. module: numpy's name for its core."""
    state = capture([adam(3)])
    state["optimizers"][0]["state"]["param_groups"][0] |= {"lr": np.float64(0.125), "extra": value}
    torch.save(state, path)
    with zipfile.ZipFile(path) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content.replace(b"numpy.core", module).replace(b"numpy._core", module))


@pytest.mark.parametrize("module", [b"numpy.core", b"numpy._core"])
@pytest.mark.parametrize("value", [np.complex128(1j), np.str_("a"), np.str_(""), {np.int32(1): 2}], ids=repr)
def test_a_file_of_an_earlier_release_with_numpy_values_is_restored(tmp_path, module, value) -> None:
    write_as_released(tmp_path / "state.pt", value, module)
    optimizer, allowed = adam(), set(torch.serialization.get_safe_globals())
    assert restore(str(tmp_path / "state.pt"), [optimizer])
    group = optimizer.param_groups[0]
    assert (steps_of(optimizer), group["lr"], group["extra"]) == (3, 0.125, value)
    assert set(torch.serialization.get_safe_globals()) == allowed


def test_a_file_with_a_numpy_array_of_objects_is_still_refused(tmp_path) -> None:
    write_as_released(tmp_path / "state.pt", np.array([None]))
    with pytest.warns(RuntimeWarning, match="the optimizer starts over"):
        assert not restore(str(tmp_path / "state.pt"), [adam()])


@pytest.mark.parametrize("number", [float, torch.tensor])
def test_a_group_or_a_rate_that_the_script_has_kept_is_the_optimizers_after_a_load(number: Callable) -> None:
    stored, optimizer = (torch.optim.Adam(nn.Linear(1, 1).parameters(), lr=number(rate)) for rate in (0.25, 0.5))
    groups = optimizer.param_groups
    group, rate = groups[0], groups[0]["lr"]
    load_all([(optimizer, stored.state_dict())])
    assert optimizer.param_groups is groups
    assert groups[0] is group
    assert group["lr"] == 0.25
    assert number is float or group["lr"] is rate
