"""Handle weights that replace the model's during training: those that the script loads, and a peer's.

A `load_state_dict` after `join` would set the run back, so `LoadWatch` undoes it, with three exceptions: the loaded
weights are close to the present ones, the present ones have NaN, or the script rolls back after a jump of its loss.

The daemon asks for a peer's model to be loaded if this node's has NaN, or if the script of another node has rolled back
(`daemon/joining/renewal.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch

from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.model.history import History
from adpsgd_node.trainer.model.non_finite import reset_non_finite_state
from adpsgd_node.trainer.reporting.unchanged_script import reworded
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.sharded import is_sharded
from adpsgd_node.trainer.training import Training

FAR = 0.05
"""Relative distance up to which a script may replace its weights between two steps, for example by their moving
average."""


class LoadWatch:
    """Undoes a `load_state_dict` that would set the run back, and keeps the loaded weights from reaching other nodes.

    A script may load other weights for a while, as for an evaluation. So a load only copies the weights that it
    replaces, and the next optimizer step decides whether to put them back.
    """

    def __init__(
        self,
        training: Training,
        header: Header,
        view: Header,
        wake: Callable[[], None],
        *,
        trained: bool,
        visible: bool,
        flush_log: Callable[[], None] = lambda: None,
    ) -> None:
        """Register a hook for `load_state_dict` on each module that has trained parameters which are not sharded.

        view: the header as all ranks see it alike.
        wake: makes the daemon read `header`.
        trained: whether the run had made steps at `join`. If not, the script may load any weights before its first
            step.
        visible: whether exchanges read the model's own memory. If so, `header.loading` holds them off from a load until
            the next step.
        flush_log: waits for the logged values that are still on a device.
        """
        model = training.model
        self.report_loss: Callable[[], None] = lambda: None
        """Logs the losses that are known but not logged yet; set by `--auto`."""
        self._training = training
        self._weights = [one for one in model.parameters() if one.requires_grad and not is_sharded(one)]
        self._header = header
        self._view = view
        self._wake = wake
        self._flush_log = flush_log
        self._trained = trained
        self._visible = visible
        self._stepped = False
        self._history = History(self._weights)
        self._replaced = 0
        """The daemon's last request to load a peer's model that this rank has carried out."""
        self._before: list[torch.Tensor] | None = None
        """The weights from before the first load since the last step, on the CPU; None if there was no load. Empty if
        the model was untrained, so that there is nothing to put back."""
        ours = set(map(id, self._weights))
        owners = [part for part in model.modules() if not ours.isdisjoint(map(id, part.parameters(recurse=False)))]
        self._handles = [part._register_load_state_dict_pre_hook(_Hook(self._on_load)) for part in owners]  # type: ignore[no-untyped-call]

    def before_step(self) -> None:
        """Decide whether weights that the script has loaded stay, and put the earlier ones back if not."""
        if self._view.loss != self._history.last_loss:
            self._history.note_loss(self._view.loss, self._view.step)
        if self._before is not None:
            if self._before:
                with torch.no_grad():
                    self._judge(self._before)
            self._release()
        self._stepped = True

    def after_step(self, replica: Replica) -> None:
        """Load a peer's model if the daemon asks for that. Call it before the step is published and counted.

        Before the step, the gradients of the old weights would reach the new ones.
        """
        if (request := self._view.replace) and request != self._replaced:
            replica.load_replacement()
            self._restart_state()
            self._note_load()
            self._header.non_finite = 0  # a script may log its next loss only hundreds of steps later
            self._header.replaced = self._replaced = request
        self._history.stepped()

    def has_other_weights(self) -> bool:
        """Return whether the script has loaded weights since its last step that differ from the trained ones."""
        pairs = zip(self._weights, self._before or (), strict=False)
        return any(not torch.equal(now.detach().cpu(), was.to(now.dtype)) for now, was in pairs)

    def close(self) -> None:
        """Stop watching; weights that were loaded after the last step stay. May be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []
        self._release()

    def _judge(self, before: list[torch.Tensor]) -> None:
        """Keep the loaded weights, or replace them by those from `before` the load."""
        pairs = list(zip(self._weights, before, strict=True))
        apart = sum(float((now.cpu().float() - was.float()).square().sum()) for now, was in pairs)
        size = sum(float(was.float().square().sum()) for was in before)
        if not apart:
            return
        if not math.isfinite(size):
            self._restart_state()
            self._note_load()
        # Before this script's first step, any other weights would replace those of the run.
        elif self._stepped and apart <= FAR**2 * size:
            self._header.loaded_step, self._header.jumped_step = self._header.step + 1, 0
        elif self._stepped and (jump := self._history.jump_since_held()) is not None:
            self._note_load(jump.step)
        else:
            for now, was in pairs:
                now.copy_(was)
                now.grad = None if now.grad is None else now.grad.zero_()
            warn(
                reworded(
                    "the script has replaced the run's trained model by load_state_dict() after join(), which "
                    "would set all nodes back, so it trains on with the run's model. Load weights before "
                    "join(); to train from other weights, start a new run with another --run"
                )
            )

    def _note_load(self, jumped_step: int = 0) -> None:
        """Record that the present step has other weights, so that the daemon does not take the change for progress."""
        self._header.jumped_step = jumped_step
        self._header.loaded_step = self._header.step + 1
        self._history.forget_losses()

    def _restart_state(self) -> None:
        """Restart from the new weights what has followed the old ones: their copies, and state that is not finite."""
        with torch.no_grad():
            for optimizer in self._training.optimizers:
                reset_non_finite_state(optimizer)
        self._training.copies.took_model()
        self._training.copies.averages.restart_non_finite()

    def _on_load(self) -> None:
        """Hold off exchanges and copy the weights, as `load_state_dict` is about to overwrite them."""
        if self._before is None:
            self._header.loading = int(self._visible)
            self._wake()
            weights = self._weights if self._trained or self._stepped else ()
            self._before = [one.detach().to("cpu", copy=True) for one in weights]
            self._flush_log()
            self._history.note_loss(self._view.loss, self._view.step)
            self.report_loss()
            self._flush_log()
            self._history.note_loss(self._view.loss, self._view.step)

    def _release(self) -> None:
        """Drop the copy of the weights, and let exchanges continue."""
        if self._before is not None:
            self._before, self._header.loading = None, 0
            self._wake()


class _Hook:
    """A hook that calls a function. A deep or pickled copy of the model, such as an EMA, gets one that does nothing."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call

    def __call__(self, *_: Any) -> None:
        self._call()

    def __reduce__(self) -> Any:
        # The copy's hook is `"".format`, which takes any arguments, and can be unpickled without adpsgd-node.
        return getattr, ("", "format")
