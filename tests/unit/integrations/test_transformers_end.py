"""What Trainer is told to do at the end holds for the run: the best model, early stopping, the folder."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from torch import nn
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from adpsgd_node.checkpoint.models.best_file import BEST_FILE, read_best
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.wire.trainer import EndRun, Evaluated
from support.framework_run import RunDaemon
from support.framework_trainers import transformers_trainer

pytestmark = pytest.mark.extended


class Net(nn.Module):
    """Its loss in evaluations is what the test says."""

    def __init__(self, losses: list[float]) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.losses = itertools.chain(losses, itertools.repeat(9.0))
        self.evaluated: list[torch.Tensor] = []
        """The weight in each evaluation."""

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            return {"loss": (self.layer(x) - labels).square().mean()}
        self.evaluated.append(self.layer.weight.detach().clone())
        return {"loss": torch.tensor(next(self.losses))}


def rows(count: int) -> list[dict[str, torch.Tensor]]:
    return [{"x": torch.tensor([1.0 + row / count]), "labels": torch.zeros(1)} for row in range(count)]


def trainer(folder: Path, model: nn.Module, *callbacks: TrainerCallback, **arguments: Any) -> Trainer:
    """Return a Trainer that evaluates and saves after each 2 steps; an epoch has 4."""
    given = {"learning_rate": 0.01, "metric_for_best_model": "loss", "load_best_model_at_end": True}
    given |= {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2, **arguments}
    return transformers_trainer(folder / "trainer", model, rows(40), *callbacks, eval_dataset=rows(8), **given)


def frames(daemon: RunDaemon, kind: type[Any]) -> list[Any]:
    return [frame for frame in daemon.frames if isinstance(frame, kind)]


@pytest.mark.parametrize(("greater", "best"), [(False, 1), (True, 2)])
def test_the_model_of_the_best_evaluation_is_kept(run, tmp_path, greater: bool, best: int) -> None:
    daemon = run(target_samples=80, output=str(tmp_path))
    model = Net([3.0, 2.0, 5.0, float("nan")])
    trainer(tmp_path, model, AdpsgdCallback(), greater_is_better=greater).train()
    kept = read_best(tmp_path / BEST_FILE, "test-run")
    assert kept is not None
    assert kept.score == [3.0, 2.0, 5.0][best] * (1 if greater else -1)
    assert frames(daemon, Evaluated)[-1].key == kept.key
    assert len(frames(daemon, Evaluated)) == 2
    other = Net([])
    other.load_state_dict(load_file(tmp_path / BEST_FILE))
    assert torch.equal(other.layer.weight, model.evaluated[best])


def test_at_the_end_the_model_is_that_of_the_runs_best_evaluation(run, tmp_path) -> None:
    run(target_samples=80, output=str(tmp_path), best=str(tmp_path / BEST_FILE))
    model = Net([3.0, 2.0, 5.0])
    training = trainer(tmp_path, model, AdpsgdCallback())
    training.train()
    assert torch.equal(model.layer.weight, model.evaluated[1])
    assert training.args.load_best_model_at_end, "the user's setting stays"
    assert (training.state.best_metric, training.state.best_model_checkpoint) == (2.0, str(tmp_path))


@pytest.mark.parametrize(("nodes", "loads_best", "warns"), [(2, False, True), (2, True, False), (1, False, False)])
def test_a_best_checkpoint_that_is_not_the_runs_is_named_once(run, tmp_path, recwarn, nodes, loads_best, warns) -> None:
    run(target_samples=160, output=str(tmp_path), place=DataParallelRank(0, nodes))
    trainer(tmp_path, Net([3.0, 2.0]), AdpsgdCallback(), load_best_model_at_end=loads_best).train()
    assert sum("load_best_model_at_end=True" in str(one.message) for one in recwarn) == warns


def test_without_one_it_is_what_the_nodes_agreed_on_not_this_nodes_best(run, tmp_path) -> None:
    run(target_samples=80, output=str(tmp_path))
    model = Net([3.0, 2.0, 5.0])
    trainer(tmp_path, model, AdpsgdCallback()).train()
    assert torch.equal(model.layer.weight, model.evaluated[-1])


@pytest.mark.parametrize("ours_first", [True, False])
@pytest.mark.parametrize(("strategy", "keeps_best"), [("steps", True), ("steps", False), ("epoch", True)])
def test_early_stopping_votes_and_an_improvement_withdraws(run, tmp_path, ours_first, strategy, keeps_best) -> None:
    steps = 16 if strategy == "steps" else 32  # eight evaluations
    daemon = run(target_samples=10 * steps, output=str(tmp_path))
    callbacks = [AdpsgdCallback(), EarlyStoppingCallback(1)][:: 1 if ours_first else -1]
    arguments = {"eval_strategy": strategy, "save_strategy": strategy, "load_best_model_at_end": keeps_best}
    assert trainer(tmp_path, Net([3.0, 4.0, 4.0, 2.0, 1.0]), *callbacks, **arguments).train().global_step == steps
    assert frames(daemon, EndRun)[0] == EndRun(vote=True)
    assert [not frame.withdrawn for frame in frames(daemon, EndRun)][:4] == [True, True, False, True]


class StopAt(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        control.should_training_stop = state.global_step >= 7


def test_a_stop_that_no_evaluation_has_led_to_holds_for_this_node(run, tmp_path) -> None:
    daemon = run(target_samples=400)
    assert trainer(tmp_path, Net([]), AdpsgdCallback(), StopAt()).train().global_step == 7
    assert not frames(daemon, EndRun)


def test_the_output_folder_is_what_from_pretrained_takes(run, tmp_path) -> None:
    words = {"<unk>": 0, "a": 1, "b": 2, "c": 3}
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer(WordLevel(words, "<unk>")), unk_token="<unk>", pad_token="<unk>"
    )
    config = GPT2Config(vocab_size=4, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    model = GPT2LMHeadModel(config)  # its output layer is tied to the embedding
    data = [{"input_ids": torch.tensor([1, 2, 3]), "labels": torch.tensor([1, 2, 3])}] * 40
    run(target_samples=100, output=str(tmp_path / "out"))
    arguments = TrainingArguments(
        str(tmp_path / "trainer"), use_cpu=True, report_to="none", disable_tqdm=True, save_strategy="no"
    )
    Trainer(model, arguments, train_dataset=data, processing_class=tokenizer, callbacks=[AdpsgdCallback()]).train()
    loaded, problems = AutoModelForCausalLM.from_pretrained(tmp_path / "out", output_loading_info=True)
    assert not any(problems.values())
    assert type(loaded) is GPT2LMHeadModel
    for name, value in model.state_dict().items():
        assert torch.equal(loaded.state_dict()[name], value), name
    assert AutoTokenizer.from_pretrained(tmp_path / "out").vocab == words


def test_without_an_output_folder_nothing_is_kept(run, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    daemon = run(target_samples=100)
    trainer(tmp_path, Net([3.0]), AdpsgdCallback()).train()
    assert not frames(daemon, Evaluated)
    assert not (tmp_path / BEST_FILE).exists()
