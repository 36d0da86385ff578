"""What a node keeps for its dry iterations raises the peak of the tensors' memory by at most 3 %."""

from __future__ import annotations

import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from adpsgd_node.trainer.dry import kept
from support.dry_script import run

pytestmark = pytest.mark.extended

TOKENS = 50_257
PATTERN = "RRRRdddRddRd"


class Allocations(TorchDispatchMode):
    """Counts the bytes of the tensors that are alive, as the allocator of a GPU does."""

    def __init__(self) -> None:
        super().__init__()
        self.peak = self._bytes = 0
        self._alive: set[int] = set()

    def __torch_dispatch__(self, operator, _, given=(), named=None):
        result = operator(*given, **(named or {}))
        for tensor in tree_leaves(result):
            if type(tensor) is torch.Tensor and id(storage := tensor.untyped_storage()) not in self._alive:
                self._alive.add(id(storage))
                self._bytes += storage.nbytes()
                weakref.finalize(storage, self._free, id(storage), storage.nbytes())
        self.peak = max(self.peak, self._bytes)
        return result

    def _free(self, key: int, size: int) -> None:
        self._alive.remove(key)
        self._bytes -= size


def language_model() -> nn.Module:
    return nn.Sequential(nn.Embedding(TOKENS, 4), nn.Linear(4, TOKENS))


def deep_model() -> nn.Module:
    layers = (layer for _ in range(60) for layer in (nn.Linear(16, 16), nn.Tanh()))
    return nn.Sequential(nn.Embedding(16, 16), *layers)


def in_one_line(script, tokens):
    script.update(F.cross_entropy(script.model(tokens).flatten(0, 1), tokens.flatten()))


def with_variables(script, tokens):
    script.logits = script.model(tokens)
    script.loss = F.cross_entropy(script.logits[:, :-1].reshape(-1, script.logits.size(-1)), tokens[:, 1:].flatten())
    script.update(script.loss)


def by_hand(script, tokens):
    script.loss = -script.model(tokens).log_softmax(-1).gather(-1, tokens[..., None]).mean()
    script.update(script.loss)


def by_layers(script, tokens):
    script.loss = script.model.forward(tokens).square().mean()
    script.update(script.loss)


@pytest.mark.parametrize(
    ("iteration", "model", "length", "repeats_calls"),
    [
        (in_one_line, language_model, 24, True),
        (with_variables, language_model, 24, True),
        (by_hand, language_model, 24, True),
        (by_layers, deep_model, 5000, True),
        (with_variables, deep_model, 5000, False),
    ],
)
def test_the_peak_rises_by_at_most_3_percent(monkeypatch, iteration, model, length: int, repeats_calls: bool) -> None:
    def batches(number: int):
        return (torch.randint(16, (2, length), generator=torch.Generator().manual_seed(number)),)

    def peak(**options) -> int:
        with Allocations() as allocations:
            monkeypatch.setattr(kept, "peak_of", lambda _: allocations.peak)
            run(iteration, model, batches=batches, **options)
        return allocations.peak

    plain, with_dry = peak(is_plain=True, pattern="RRR"), peak(pattern=PATTERN, repeats_calls=repeats_calls)
    print(f"peaks: {plain} and {with_dry} bytes, {with_dry / plain - 1:+.2%}")
    assert with_dry <= 1.03 * plain
