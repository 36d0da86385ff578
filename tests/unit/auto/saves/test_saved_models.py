"""A script is told if its last saved model is from before the nodes agreed, however it has saved that model."""

from __future__ import annotations

import copy
import io
import os
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from torch import nn

from adpsgd_node.auto.saves import saved_models
from adpsgd_node.core.run.epoch_spans import EpochSpan
from adpsgd_node.resume.files.file_watch import WATCHED, patch
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.trainer.agreement.requests import AgreedModel
from adpsgd_node.trainer.reporting import warning


class Script:
    """A script that has joined, with a stand-in for its node."""

    def __init__(self) -> None:
        self.model, self.saved = nn.Linear(5, 3), saved_models.SavedModels()
        self.node = SimpleNamespace(step=7, _result=None, _on_agreed=[], progress=SimpleNamespace(fraction=1.0))
        self.agreement = SimpleNamespace(on_agreed=[], on_agreed_average=[], model=None, is_on=True)
        self.node._loop = SimpleNamespace(agreement=self.agreement, place=SimpleNamespace(earlier_steps=0))
        self.said: list[str] = []
        self.has_loaded = False
        self.saved.watch(self.node, self.model)

    def agree(self, members: int = 2) -> None:
        if self.node._result is None:
            for agreed in self.node._on_agreed:
                agreed(self.has_loaded)
        self.node._result = SimpleNamespace(path="/out/model.safetensors", members=members, best=False)

    def agree_on_epoch(self, key: int, saved_differently: str = "", *, is_final: bool = False) -> None:
        self.agreement.model = AgreedModel(key, 2, saved_differently, is_final)
        for agreed in self.agreement.on_agreed:
            agreed(self.agreement.model)

    def train(self) -> None:
        self.model.weight.data.add_(1)
        self.node.step, self.agreement.model = self.node.step + 1, None

    def end(self, members: int = 2) -> str:
        self.agree(members)
        self.saved.report()
        return "\n".join(self.said)


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    script = Script()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(WATCHED, "saves", script.saved)
    monkeypatch.setattr(warning, "warn", lambda text: script.said.append(f"warning: {text}"))
    monkeypatch.setattr(warning, "inform", lambda text: script.said.append(f"notice: {text}"))
    with patch(os, torch.serialization, safetensors.torch):
        yield script


def to_open_file(model: nn.Module) -> None:
    with Path("last").open("wb") as file:
        torch.save(obj={"epoch": 3, "nets": [model.state_dict()]}, f=file)


def through_buffer(model: nn.Module) -> None:
    torch.save(model.state_dict(), buffer := io.BytesIO())
    Path("last").write_bytes(buffer.getvalue())


def by_renaming(model: nn.Module) -> None:
    torch.save(model.state_dict(), "draft")
    os.replace("draft", "last")


WAYS: dict[str, Callable[[nn.Module], object]] = {
    "state": lambda model: torch.save(model.state_dict(), "last"),
    "module": lambda model: torch.save(model, Path("last")),
    "safetensors": lambda model: safetensors.torch.save_file(model.state_dict(), "last"),
    "open file": to_open_file,
    "buffer": through_buffer,
    "renamed": by_renaming,
    "pickle": lambda model: Path("last").write_bytes(pickle.dumps(model.state_dict())),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_model_from_before_the_agreement_is_named_with_the_runs_file(script: Script, way: str) -> None:
    WAYS[way](script.model)
    said = script.end()
    assert said.startswith("notice" if way == "pickle" else "warning")
    assert str(Path.cwd() / "last") in said
    assert said.endswith("this node's own model. The run's model is in /out/model.safetensors")


@pytest.mark.parametrize("way", ["state", "module", "buffer"])
@pytest.mark.parametrize("saved", ["agreed", "changed", "after a step"])
def test_a_moving_average_on_which_the_nodes_have_agreed_is_not_the_nodes_own(
    script: Script, way: str, saved: str
) -> None:
    average, header = nn.Linear(5, 3), SimpleNamespace(step=7)
    script.node._loop.host = SimpleNamespace(header=header)
    for agreed in script.agreement.on_agreed_average:
        agreed(9, dict(zip(map(id, script.model.parameters()), average.parameters(), strict=True)))
    average.weight.data.add_(saved == "changed")
    header.step += saved == "after a step"
    WAYS[way](average.half())
    assert ("own model" in script.end()) == (saved != "agreed")


@pytest.mark.parametrize("way", WAYS)
def test_nothing_is_said_if_the_script_saves_again_after_the_agreement(script: Script, way: str) -> None:
    WAYS[way](script.model)
    script.agree()
    WAYS[way](script.model)
    assert not script.end()


@pytest.mark.parametrize("way", WAYS)
def test_a_save_that_a_skipped_epoch_drops_does_not_count(script: Script, monkeypatch, way: str) -> None:
    WAYS["state"](script.model)
    script.agree()
    monkeypatch.setattr(WATCHED, "files", files := KeptFiles(Path.cwd() / "node"))
    files.protected = {os.path.realpath(name) for name in ("last", "draft")}
    WAYS[way](script.model)
    WATCHED.files = None
    files.release()
    assert "own model" in script.end()


@pytest.mark.parametrize("saves_model", [False, True])
def test_files_without_a_model_neither_cause_the_warning_nor_hide_it(script: Script, saves_model: bool) -> None:
    optimizer = torch.optim.Adam(script.model.parameters())
    script.model(torch.ones(5)).sum().backward()
    optimizer.step()
    if saves_model:
        WAYS["state"](script.model)
        script.agree()
    loop: list[object] = []
    loop += [loop, loop]
    torch.save({"optimizer": optimizer.state_dict(), "losses": torch.ones(3), "loop": loop}, "model.pt")
    Path("plot.png").write_bytes(bytes(1000))
    assert bool(script.end()) == saves_model


def test_a_checkpoint_after_which_the_script_has_trained_on_gets_no_warning(script: Script) -> None:
    WAYS["state"](script.model)
    script.node.step += 1
    assert script.end().startswith("notice: the script's last saved model")


def test_a_node_that_ends_alone_has_the_runs_model_anyway(script: Script) -> None:
    WAYS["state"](script.model)
    assert not script.end(members=1)


@pytest.mark.parametrize(
    ("afterward", "is_told"),
    [
        ("model.load_state_dict(best.state_dict())", True),
        ("model.load_state_dict(best.state_dict(), assign=True); save(model.state_dict(), 'last')", True),
        ("model.weight.data.copy_(best.weight)", True),
        ("save(model, 'last'); save({'net': best.state_dict()}, 'result')", True),
        ("save({'net': model.state_dict(), 'average': best}, 'last')", False),
        ("model.load_state_dict(model.state_dict())", False),
        ("save(model.half().float(), 'last')", False),
    ],
)
def test_a_script_that_goes_back_to_its_own_best_weights_is_told(script: Script, afterward: str, is_told: bool) -> None:
    script.agree()
    exec(afterward, {"model": script.model, "best": nn.Linear(5, 3), "save": torch.save})
    assert ("each machine has its own model" in script.end()) == is_told


def test_so_is_a_script_that_loads_them_before_the_nodes_agree(script: Script) -> None:
    script.has_loaded = True
    assert "went into the final averaging" in script.end()


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_agreed", [True, False])
def test_the_agreed_model_of_an_epoch_is_not_called_the_nodes_own(script: Script, way: str, is_agreed: bool) -> None:
    script.agree_on_epoch(5)
    if not is_agreed:
        script.train()
    WAYS[way](script.model)
    script.train()
    assert ("own model" in script.end()) != is_agreed


def test_a_script_that_goes_back_to_an_agreed_model_has_no_model_of_its_own(script: Script) -> None:
    script.agree_on_epoch(5)
    best = copy.deepcopy(script.model.state_dict())
    script.train()
    script.agree()
    script.model.load_state_dict(best)
    WAYS["state"](script.model)
    assert not script.end()


@pytest.mark.parametrize(("other", "said"), [("", "on which the nodes have agreed"), ("b", "differs from that on b")])
def test_the_last_model_is_not_recommended_over_the_scripts_best(script: Script, other: str, said: str) -> None:
    script.saved.missed = SimpleNamespace(
        may_lack_best=False, script_keeps_best=lambda has_saved: has_saved, best_paths=tuple
    )
    script.agree_on_epoch(5)
    WAYS["state"](script.model)
    script.train()
    script.agree_on_epoch(6, other)
    text = script.end()
    assert said in text
    assert text.endswith("The run's last model, which may be worse than the best one, is in /out/model.safetensors")


@pytest.mark.parametrize(("last", "is_named"), [("last.pt", True), ("500.pt", False)])
def test_a_best_file_is_not_named_if_a_later_number_may_have_replaced_it(script: Script, last: str, is_named: bool):
    script.saved.missed = SimpleNamespace(
        may_lack_best=False, script_keeps_best=lambda has_saved: True, best_paths=lambda: [os.path.realpath("400.pt")]
    )
    script.agree_on_epoch(5)
    torch.save(script.model.state_dict(), "400.pt")
    script.train()
    script.agree()
    torch.save(script.model.state_dict(), last)
    assert ("400.pt" in script.end()) == is_named


def test_nodes_whose_statistics_have_changed_differently_do_not_have_the_same_best_model(script: Script) -> None:
    script.model.register_buffer("running_mean", torch.zeros(3))

    def digest_after(change: float) -> int:
        script.model.running_mean.zero_()
        script.agree_on_epoch(5)
        script.model.running_mean.add_(change)
        for _ in range(2):
            WAYS["state"](script.model)
        return script.agreement.saved()

    assert digest_after(0) == 5
    assert digest_after(1) == digest_after(1)
    assert len({digest_after(change) for change in (0, 1, 2)}) == 3


@pytest.mark.parametrize("name", ["best.pt", "best.tmp"])
def test_a_file_that_a_later_stage_has_overwritten_is_not_called_agreed(script: Script, name: str) -> None:
    script.saved.missed = SimpleNamespace(
        may_lack_best=False, script_keeps_best=lambda has_saved: has_saved, best_paths=tuple
    )
    script.agree_on_epoch(5)
    torch.save(script.model.state_dict(), "best.pt")
    script.agree()
    script.saved.training_ended()
    assert "have agreed" in script.said.pop()
    script.train()
    torch.save(script.model.state_dict(), name)
    if name != "best.pt":
        os.replace(name, "best.pt")
    assert "have agreed" not in script.end()


@pytest.mark.parametrize(
    ("had", "other", "is_final", "warns"),
    [(0, "", True, False), (1, "", True, True), (0, "b", True, True), (0, "", False, True)],
)
def test_missed_epochs_do_no_harm_if_a_node_that_has_had_them_keeps_the_same_best_model(
    script: Script, had: int, other: str, is_final: bool, warns: bool
) -> None:
    script.saved.missed = SimpleNamespace(
        gaps=[range(2)],
        may_lack_best=True,
        script_keeps_best=lambda has_saved: has_saved,
        best_paths=tuple,
        warning=lambda *_: "missed",
    )
    script.node.name, script.node._agreed = "a", SimpleNamespace(had=(), had_by_members=[EpochSpan(had, 9, "b")])
    script.agree_on_epoch(5)
    WAYS["state"](script.model)
    script.train()
    script.agree_on_epoch(6, other, is_final=is_final)
    assert ("warning: missed" in script.end()) == warns
