"""Records of what a script has passed to `join`, and of what was restored before its first step."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import nn

from adpsgd_node.resume.fingerprint import Fingerprint
from adpsgd_node.trainer.model.called_modules import CalledModules
from adpsgd_node.trainer.model.copies import WeightCopies
from adpsgd_node.trainer.model.guard import ModelGuard
from adpsgd_node.wire.trainer import Go


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPlace:
    """What `--auto` knows of a training's place among those of its script; see `Attach`."""

    ordinal: int = 0
    origins: tuple[str, ...] = ()
    round: str = ""
    has_stepped: bool = False
    """Whether the optimizers have stepped in this process, so that their state comes from no checkpoint."""


_OF_JOIN = TrainingPlace()
_place = ContextVar("place", default=_OF_JOIN)


@contextlib.contextmanager
def joining_at(place: TrainingPlace) -> Iterator[None]:
    """Give the calls of `join` in this block a place."""
    token = _place.set(place)
    try:
        yield
    finally:
        _place.reset(token)


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """What a script trains, and how its steps are counted: the arguments of `join` in checked form."""

    model: nn.Module
    optimizers: list[torch.optim.Optimizer]
    batch_size: int
    """Samples in one step of this node, over all its ranks; 1 if the script has not given it."""
    dataset_size: int | None
    """Samples in the training set; None if the script has not given the number."""
    guard: ModelGuard
    """Detects changes to the model and the optimizers since `join`."""
    copies: WeightCopies
    """Keeps copies of the weights, such as an optimizer's master weights or an EMA, in line with the model."""
    called: CalledModules
    """Keeps the buffers of other modules that the training calls."""
    counted_index: int | None = None
    """Index of the only optimizer whose steps count; None if the steps of all optimizers count."""
    scale_lr: bool = False
    """Whether each step multiplies the learning rate by a factor for the number of nodes."""
    repeat_calls: bool = False
    """See `Attached.repeat_calls`."""
    adascale: bool | None = None
    """Whether the script asks for AdaScale's gain, a measured factor on the rate; None if the node's options decide."""
    batch_size_given: bool = False
    """Whether the script has passed `batch_size`, which tells a given 1 from the default."""
    schedulers: list[Any] | None = None
    """The learning-rate schedulers that the script has named; None if they are to be found by a search of the heap."""
    fingerprint: Fingerprint | None = None
    """Recognizes the script's own checkpoints; None on ranks other than 0."""
    place: TrainingPlace = field(default_factory=_place.get)

    @property
    def has_resumed(self) -> bool:
        """Whether the script has loaded a state into an optimizer. Ask before the node restores one."""
        states = (state for optimizer in self.optimizers for state in list(optimizer.state.values())[:1])
        return not self.place.has_stepped and any(float(state.get("step", 1)) > 0 for state in states)


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """What the script itself or the node's checkpoint has restored before the script's first step."""

    by_script: bool = False
    """Whether an optimizer had made steps before `join`, as after the script has loaded a checkpoint of its own."""
    rates: Sequence[Sequence[Any]] = ()
    """Each optimizer's learning rates from before the node's checkpoint replaced them; empty if it did not."""
    objects: Sequence[Any] = ()
    """The script's objects that the checkpoint has restored with the optimizers."""
    random: Mapping[str, Any] | None = None
    """The saved states of the random number generators, set after the first step; None if they get new seeds."""
    has_donor: bool = False
    """Whether the model is a copy of another node's."""
    expects_reference: bool = True
    """See `Go.expects_reference`."""
    edits: int = 0
    """See `Go.edits`."""
    other_script_folders: tuple[str, ...] = ()
    """See `Go.other_script_folders`."""
    saved_epochs: int | None = None
    saved_in_pass: bool = False
    is_at_save: bool = False
    saved_progress: tuple[int, ...] = ()
    loop_start: int | None = None
    loop_epochs: int = 0
    """See `Go` for these six; None stands for its empty values."""

    @property
    def saved_rounds(self) -> int:
        """The rounds of the loop over epochs whose changes, as by a scheduler, the script's own checkpoint has."""
        epochs = self.saved_epochs or 0
        return max(0, epochs - 1) if self.saved_in_pass else epochs

    def with_origin(self, go: Go) -> Restored:
        """Add what the daemon has said of the model and the run."""
        return replace(
            self,
            has_donor=bool(go.donor),
            expects_reference=go.expects_reference,
            edits=go.edits,
            other_script_folders=go.other_script_folders,
            saved_epochs=next(iter(go.saved_epochs), None),
            saved_in_pass=go.saved_in_pass,
            is_at_save=go.is_at_save,
            saved_progress=go.saved_progress,
            loop_start=next(iter(go.loop_start), None),
            loop_epochs=go.loop_epochs,
        )
