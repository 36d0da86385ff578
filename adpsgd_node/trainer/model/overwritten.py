"""Put the run's model back if a script has loaded other weights after `join`, and trains on."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.model.sharded import is_sharded
from adpsgd_node.trainer.unchanged_script import reworded

FAR = 0.05
"""Relative distance up to which a script may replace its weights between two steps, as by their moving average."""


class LoadWatch:
    """Keeps the weights that `load_state_dict` replaces until the next step, and the new ones from other nodes."""

    def __init__(
        self, model: nn.Module, header: Header, wake: Callable[[], None], *, trained: bool, visible: bool
    ) -> None:
        """trained: whether the run had made steps at `join`. visible: whether exchanges read the weights themselves."""
        self._weights = [one for one in model.parameters() if one.requires_grad and not is_sharded(one)]
        self._header = header
        self._wake = wake
        self._trained = trained
        self._visible = visible
        self._stepped = False
        self._before: list[torch.Tensor] | None = None
        ours = set(map(id, self._weights))
        owners = [part for part in model.modules() if not ours.isdisjoint(map(id, part.parameters(recurse=False)))]
        self._handles = [part._register_load_state_dict_pre_hook(_Hook(self._on_load)) for part in owners]  # type: ignore[no-untyped-call]

    def before_step(self) -> None:
        """Put the earlier weights back if the script has loaded others that are far from them."""
        if (before := self._before) is not None and (self._trained or self._stepped):
            with torch.no_grad():
                pairs = list(zip(self._weights, before, strict=True))
                apart = sum(float((now.cpu().float() - was.float()).square().sum()) for now, was in pairs)
                size = sum(float(was.float().square().sum()) for was in before)
                if apart > FAR**2 * size * self._stepped:
                    for now, was in pairs:
                        now.copy_(was)
                        now.grad = None if now.grad is None else now.grad.zero_()
                    warnings.warn(
                        reworded(
                            "the script has replaced the run's trained model by load_state_dict() after join(), which "
                            "would set all nodes back, so it trains on with the run's model. Load weights before "
                            "join(); to train from other weights, start a new run with another --run"
                        ),
                        RuntimeWarning,
                        stacklevel=2,
                    )
        self._stepped = True
        self._release()

    def close(self) -> None:
        """Stop watching; weights that were loaded after the last step stay. May be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []
        self._release()

    def _on_load(self) -> None:
        if self._before is None:
            self._header.loading = int(self._visible)
            self._wake()
            self._before = [one.detach().to("cpu", copy=True) for one in self._weights] * (
                self._trained or self._stepped
            )

    def _release(self) -> None:
        if self._before is not None:
            self._before, self._header.loading = None, 0
            self._wake()


class _Hook:
    """Calls a function. A copy of the model, such as an EMA or a saved one, gets a hook that does nothing."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call

    def __call__(self, *_: Any) -> None:
        self._call()

    def __reduce__(self) -> Any:
        return getattr, ("", "format")  # takes any arguments, and loads without adpsgd-node
