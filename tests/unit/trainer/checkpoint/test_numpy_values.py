"""numpy numbers in the state of optimizers and other objects survive a restart, also in files of earlier releases."""

from __future__ import annotations

import enum
import zipfile

import numpy as np
import pytest
import torch

from adpsgd_node.trainer.checkpoint.state import capture, restore
from adpsgd_node.trainer.checkpoint.user_state import UserState


class Mode(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, its `str()` is not its value
    FAST = "fast"


VALUES = [np.float64(0.25), np.float32(0.25), np.int64(3), np.bool_(True), np.complex128(1j), np.str_("a")]


class Holder:
    def __init__(self, value=None):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state_dict):
        self.value = state_dict["value"]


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
    optimizer, holder = adam(3), Holder()
    optimizer.param_groups[0]["extra"] = value
    torch.save(capture([optimizer], UserState({"holder": Holder(value)})), tmp_path / "state.pt")
    optimizer = adam()
    assert restore(str(tmp_path / "state.pt"), [optimizer], UserState({"holder": holder}))
    assert steps_of(optimizer) == 3
    np.testing.assert_equal(optimizer.param_groups[0]["extra"], value)
    np.testing.assert_equal(holder.value, value)


def test_a_member_of_an_enum_is_stored_as_its_value() -> None:
    assert capture([], UserState({"holder": Holder(Mode.FAST)}))["user"]["holder"]["state"] == {"value": "fast"}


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
    with pytest.warns(RuntimeWarning, match="the optimizer starts anew"):
        assert not restore(str(tmp_path / "state.pt"), [adam()])
