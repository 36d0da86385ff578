"""Recognize the models on which the nodes have agreed in a script's files and in its weights."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

import torch
from torch import nn

from adpsgd_node.auto.saves.agreed_weights import AgreedWeights
from adpsgd_node.trainer.agreement.flat_weights import Counterparts
from adpsgd_node.trainer.agreement.requests import AgreedModel
from adpsgd_node.trainer.loop import Loop

MAX_MODELS = 1024
"""Most agreed models that are remembered, each by a few hundred of its values."""


class _AgreedAverage(NamedTuple):
    key: int
    step: int
    """The node's step at the agreement."""
    weights: AgreedWeights


class EpochModels:
    """The agreed models of one script."""

    def __init__(self, loop: Loop, model: nn.Module, frozen: Collection[int] = ()) -> None:
        """For `frozen`, see `AgreedWeights`."""
        self._frozen = frozen
        self.saved_differently = ""
        """Name of a node whose script has kept other models in its files; empty if none is known."""
        self.alike_nodes = 0
        """Number of nodes whose scripts are known to have kept the same models, with this one; else 0."""
        self._loop, self._model, self._is_on = loop, model, loop.agreement.is_on
        self._agreed = deque[tuple[int, AgreedWeights]](maxlen=MAX_MODELS)
        self._statistics = 0
        """The checksum of the model's running statistics that goes with the latest key."""
        self._average: _AgreedAverage | None = None
        loop.agreement.on_agreed.append(self._note)
        loop.agreement.on_agreed_average.append(self._note_average)

    def present_key(self, content: object = None) -> int:
        """Return the key of the agreed model that the script has at present; 0 if it has none.

        content: what the script saves. The key is also 0 if that has other weights, unless these are a moving average
            on which the nodes have agreed.
        """
        return self._key_of_present_model(content) or self._key_of_present_average(content)

    def _key_of_present_average(self, content: object) -> int:
        average = self._average
        if content is None or average is None or average.step != self._loop.host.header.step:
            return 0
        return average.key if average.weights.are_in(content) else 0

    def _key_of_present_model(self, content: object) -> int:
        if self._loop.agreement.model is None or not self._agreed:
            return 0
        key, weights = self._agreed[-1]
        if weights.differ_from(content):
            return 0
        if content is not None:
            # Calls in training mode change BatchNorm's statistics, and a further agreement may not have come about.
            # The key then stays the same only on nodes whose statistics are still equal.
            earlier, self._statistics = self._statistics, _checksum_of_statistics(self._model)
            key ^= earlier ^ self._statistics
            self._agreed[-1] = key, weights
        return key

    def key_of(self, content: object) -> int:
        """Return the key of the agreed model, of any validation, that a model or a checkpoint has; 0 if it has none."""
        return next((key for key, weights in reversed(self._agreed) if weights.are_in(content)), 0)

    @property
    def has_forgotten(self) -> bool:
        """Whether an earlier start of the script may have kept an agreed model that `key_of` does not know."""
        return self._is_on and self._loop.place.earlier_steps > 0

    def _note(self, agreed: AgreedModel) -> None:
        self.saved_differently = agreed.saved_differently
        self.alike_nodes = agreed.nodes if agreed.is_final and not agreed.saved_differently else 0
        self._agreed.append((agreed.key, AgreedWeights(self._model, self._frozen)))
        self._statistics = _checksum_of_statistics(self._model)

    def _note_average(self, key: int, tensors: Counterparts) -> None:
        weights = AgreedWeights(self._model, self._frozen, tensors)
        self._average = _AgreedAverage(key, self._loop.host.header.step, weights)


def _checksum_of_statistics(model: nn.Module) -> int:
    checksum = 0
    for name, buffer in model.named_buffers():
        if name.rpartition(".")[2].startswith("running_") and type(buffer) is torch.Tensor and not buffer.is_meta:
            checksum = zlib.crc32(buffer.detach().to("cpu", torch.float32, copy=True).numpy().tobytes(), checksum)
    return checksum
