"""Join the run with each of a script's trainings, and decide when one ends.

| a training ends when the script                           | as in                                                    |
|-----------------------------------------------------------|----------------------------------------------------------|
| creates an optimizer after the training's loop            | the next fold or stage                                   |
| creates an optimizer for the same model, or adds to one   | a loop that unfreezes layers at some epoch               |
| goes on to an optimizer that has waited since the join    | two stages whose optimizers exist from the start         |
| starts a Trainer after the training's loop                | a second Trainer                                         |

Any other optimizer that the script creates within the loop is that of a *probe*, which each node trains by itself.
"""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.auto import children
from adpsgd_node.auto.choice import (
    Choice,
    choose,
    creation_of,
    has_layers,
    has_model,
    join_with,
    live_optimizers,
    parameters_of,
    stepping,
)
from adpsgd_node.auto.data.loader_snapshot import script_loader
from adpsgd_node.auto.data.without_loader import check_stream
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.auto.summary import subject_of
from adpsgd_node.auto.trainings.optimizers import of_loop
from adpsgd_node.auto.trainings.own_steps import OwnSteps
from adpsgd_node.auto.trainings.training import ScriptTraining
from adpsgd_node.errors import ConfigError, ModelError
from adpsgd_node.resume.training_record import digest_of, origin_of
from adpsgd_node.source.outer_loops import Calls
from adpsgd_node.trainer.checkpoint.optimizer_state import compared
from adpsgd_node.trainer.hooks.hook import plain_optimizers
from adpsgd_node.trainer.reporting.warning import log_decision
from adpsgd_node.trainer.tensors.inventory import take_inventory
from adpsgd_node.trainer.training import TrainingPlace

MAX_TRAININGS = 100
"""Most trainings that one start of a script shares. Each has checkpoints and a model file of its own."""
LEAST_STEPS = 20
"""Steps that a training must have for the nodes to share its repetitions, as each join takes about a second."""
MAX_WARM_UPS = 8
"""Most backward passes outside any loop after which the optimizers of one origin may still begin a training."""


class UnsharedError(Exception):
    """The nodes do not share a later training, which therefore runs as under plain Python."""

    def __init__(self, *, is_final: bool = True) -> None:
        """is_final: False if a later backward pass may still begin that training."""
        self.is_final = is_final


class Trainings:
    """The trainings of one start of a script."""

    def __init__(self) -> None:
        self.count = 0
        """The trainings with which the script has joined."""
        self.present: ScriptTraining | None = None
        """The last of them, until the script goes on from it."""
        self.own_steps = OwnSteps()
        self._used = weakref.WeakSet[Optimizer]()
        """The optimizers of the trainings that have ended, and those that have stepped between two trainings."""
        self._needed = weakref.WeakSet[Optimizer]()
        """The optimizers that are known to belong to the next training."""
        self._unshared: set[Calls] = set()
        """The origins of the later trainings that each node makes alone."""
        self._short: set[Calls] = set()
        self._loopless = Counter[Calls]()
        self._seed = 0

    # Beginning

    def candidates(self) -> list[Optimizer]:
        """Return the optimizers with which the script may begin a training."""
        live = live_optimizers()
        return (
            [one for one in live if has_model(one) and creation_of(one) not in self._unshared] if self.count else live
        )

    def has_begun(self, has_gradient: Callable[[Optimizer], bool]) -> bool:
        """Return whether a backward pass begins a training. One for the model of an earlier training may not."""
        candidates = self.candidates()
        if not self.count:
            return bool(candidates)
        return any(has_gradient(one) for one in candidates if one in self._needed or one not in self._used)

    def optimizers_of_loop(self) -> list[Optimizer]:
        return of_loop(stepping(self.candidates()), self._used, self._needed)

    def expect(self, optimizer: Optimizer) -> None:
        """Note that an optimizer belongs to the next training, as it is about to step."""
        self._needed.add(optimizer)

    def note_step(self, optimizer: Optimizer) -> None:
        """Note a step that comes before its training has joined."""
        self._needed.add(optimizer)
        self._used.add(optimizer)
        self.own_steps.note(optimizer)

    def note_created(self) -> None:
        """Note that the script has created an optimizer between two trainings."""
        self._needed.clear()

    def join(
        self,
        optimizers: Sequence[Any],
        loader: Any,
        origins: Sequence[Calls],
        round_of_loops: str,
        trainer_model: nn.Module | None = None,
        **options: Any,
    ) -> ScriptTraining:
        """Join the run with the next training. Raises `UnsharedError` for a later one that the nodes do not share.

        origins: see `ScriptTraining`. round_of_loops: see `set_aside`. The other arguments are those of `join_with`.
        """
        LOST.check()
        check_stream(script_loader(loader))
        if self.count:
            choice = self._choose_later(optimizers, origins, trainer_model)
        else:
            choice = choose(optimizers, trainer_model)
        subject = subject_of(choice.model, optimizers, script_loader(loader))
        log_decision("the script joins the run", subject)
        plain = plain_optimizers(optimizers)
        place = TrainingPlace(
            ordinal=self.count + 1,
            origins=tuple(map(origin_of, origins)),
            round=digest_of(round_of_loops),
            has_stepped=any(optimizer in self._used for optimizer in plain),
        )
        settings, self._seed = compared(plain), self._seed if self.count else torch.initial_seed()
        node, model = join_with(choice, optimizers, loader, place, trainer_model, **options)
        # Only now: rank 0 waits in `join` for ranks that the script has started itself, until one of them is refused.
        children.stop_watching()
        self.count += 1
        self._needed.clear()
        self.own_steps.forget()
        self.present = ScriptTraining(node, model, subject, origins=origins, settings=settings, seed=self._seed)
        return self.present

    def _choose_later(self, optimizers: Sequence[Any], origins: Sequence[Calls], model: nn.Module | None) -> Choice:
        if self.count >= MAX_TRAININGS:
            raise self.unshared(origins, f"the nodes share at most {MAX_TRAININGS} trainings of a script")
        if self._short.issuperset(origins):
            raise self.unshared(origins, f"the script repeats a training of fewer than {LEAST_STEPS} steps")
        try:
            choice = choose(optimizers, model)
            take_inventory(choice.model, (), choice.averaged)
        except (ConfigError, ModelError) as error:
            raise self.unshared(origins, str(error)) from None
        if not has_layers(choice):
            raise self.unshared(origins, "")
        return choice

    def unshared(self, origins: Sequence[Calls], why: str) -> UnsharedError:
        """Leave the trainings from these origins to each node, and return the error that says so."""
        self._unshared.update(origins)
        if why:
            self.own_steps.warn(why)
        return UnsharedError()

    def refused(self, optimizers: Sequence[Optimizer], why: str) -> UnsharedError:
        """Like `unshared`, for optimizers that `--auto` cannot follow. A search for an input needs no warning."""
        with contextlib.suppress(ConfigError):
            if not has_layers(choose(optimizers)):
                self.own_steps.forget()
                why = ""
        return self.unshared(list(map(creation_of, optimizers)), why)

    def without_loop(self, origins: Sequence[Calls]) -> UnsharedError:
        """Return the error for a backward pass around which the script has no training loop."""
        self._loopless[origins[0]] += 1
        return (
            self.unshared(origins, "") if self._loopless[origins[0]] > MAX_WARM_UPS else UnsharedError(is_final=False)
        )

    def is_unshared(self, optimizer: Optimizer) -> bool:
        return creation_of(optimizer) in self._unshared

    # Ending

    def ends_by(self, created: Optimizer) -> bool:
        """Return whether the creation of an optimizer for a model ends the present training."""
        assert self.present is not None, "there is one"
        is_repetition = creation_of(created) in self.present.origins
        return is_repetition or self.present.optimizers.trains_model(created) or not self.present.is_in_loop()

    def end(self, stepping: Optimizer | None = None) -> None:
        """End the present training. stepping: an optimizer that is known to belong to the next one."""
        assert self.present is not None, "there is one"
        training, self.present = self.present, None
        self._used |= training.optimizers.own
        if stepping is not None:
            # The others may go on stepping in the same loop, as in a GAN, unless this one has all their parameters.
            held = set(map(id, parameters_of(stepping)))
            others = (one for one in training.optimizers.own if not held.issuperset(map(id, parameters_of(one))))
            self._needed |= {stepping, *(others if training.is_in_loop() else ())}
        if 0 < training.steps() < LEAST_STEPS:
            self._short.update(training.origins)
        self.own_steps.report()
        training.end()
