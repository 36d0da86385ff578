"""Choose the way in which one script shares its iterations (`core/loop/way.py`), and restart the script to change it.

A script keeps its way from its start to its end. Its state may be wrong once an iteration has been repeated, and only a
new start makes it right again: the script then catches up with the run on the true batches.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from adpsgd_node.config import trainer_fd
from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.errors import AdpsgdError, ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.dry.backward_hooks import first_hooked
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.independence.check import Check
from adpsgd_node.trainer.independence.loader_state import LoaderCounts, own_data_in_order
from adpsgd_node.trainer.reporting.warning import inform
from adpsgd_node.trainer.training import Training

RESTART_CODE = 75
"""The exit code of a script that asks for a new start. The daemon reads that request from the header."""
LEAST_GAP, MOST_GAP = 8, 1024
"""The real steps between two checks. The gap doubles each time, as state may begin after a warm-up."""
MAX_CHECKED_STEPS = 64
"""Most steps of one check, dry ones included."""
STEPS_WITH_RANKS = 16
"""The steps of a check on a node with several ranks, which must all end it at the same step."""
MAX_QUOTED = 200
"""Most characters of an error that a message quotes."""

_OF_MACHINE = (AdpsgdError, MemoryError, torch.cuda.OutOfMemoryError, OSError)
"""Errors that a repeated value does not cause."""


def _quoted(error: BaseException | None) -> str:
    """Return an error of the script's own for a message; empty for any other."""
    if not isinstance(error, Exception) or isinstance(error, _OF_MACHINE):
        return ""
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:MAX_QUOTED]}"


class Way:
    """The way of one script. All its ranks make the same calls."""

    def __init__(
        self,
        training: Training,
        steps: Steps,
        header: Header,
        run: Callable[[], Run],
        on_all_ranks: Callable[[Callable[[], int]], int],
        save_state: Callable[[], None],
    ) -> None:
        """save_state: saves the optimizers' state for the script's next start."""
        self.cause = Cause.NONE
        """Why this script shares only its backward passes."""
        self.may_change = False
        """Whether the script repeats iterations, and a sign of state would end that."""
        self.step_to_check = 0
        """`Steps.tried` from which on `before_step` has work, unless the header has a cause."""
        self._training, self._steps, self._header = training, steps, header
        self._run, self._on_all_ranks, self._save_state = run, on_all_ranks, save_state
        self._evidence = self._data_in_order = ""
        self._found = Cause.NONE
        self._check: Check | None = None
        self._counts = LoaderCounts(functools.partial(self._note_sign, Cause.LOADER_COUNT))
        self._checked_steps = 0
        self._gap = LEAST_GAP

    @property
    def is_backward_only(self) -> bool:
        return self.cause is not Cause.NONE

    def describe(self) -> str:
        """Return the way and its reason, for the summary."""
        if self.is_backward_only:
            return f"backward only, as {self._reason(self.cause)}"
        if self._training.repeat_calls:
            return "dry iterations repeat the last real one, as --repeat-calls is given"
        return "dry iterations repeat the last real one" + f", as {self.cause.reason}" * self.may_change

    def _reason(self, cause: Cause) -> str:
        return f"{cause.reason} ({self._evidence})" if self._evidence else cause.reason

    def note_loader(self, loader: Any, sampler: Any) -> None:
        """Note the training loader and the script's own sampler, before `begin`."""
        self._data_in_order = self._data_in_order or own_data_in_order(loader, sampler)

    def begin(self) -> None:
        """Choose the way, before the script's first training pass."""
        if self._training.repeat_calls:
            return
        own = Cause.FIXED_ORDER if self._data_in_order else Cause.NONE
        self.cause = Cause(self._on_all_ranks(lambda: self._header.cause or own))
        self.may_change = not self.is_backward_only
        if self.cause is Cause.FIXED_ORDER:
            self._header.own_cause, self._evidence = self.cause, self._data_in_order

    def keep_repeating(self) -> None:
        """Make the script repeat its iterations whatever the run does, as its loop has no other way."""
        self.cause, self.may_change, ITERATIONS.repeats = Cause.NONE, False, True

    def before_step(self, *, may_be_repeated: Callable[[], bool], has_ranks: bool) -> None:
        """Begin or end a check. Raises `SystemExit` if the script must start again in the other way.

        may_be_repeated: returns whether a dry iteration may follow the step, as the node does not train alone.
        """
        if cause := self._found or Cause(self._header.cause):
            self.change(cause, self._evidence)
        if self._steps.tried < self.step_to_check:
            return
        if self._check is None:
            if self._on_all_ranks(may_be_repeated):
                ITERATIONS.watcher = self._check = Check(self._training, self._steps, self._counts, self._note_sign)
                self._checked_steps = 0
            return
        self._checked_steps += 1
        is_done = self._checked_steps >= STEPS_WITH_RANKS if has_ranks else self._check.is_done
        if is_done or self._checked_steps >= MAX_CHECKED_STEPS:
            ITERATIONS.watcher = self._check = None
            self.step_to_check, self._gap = self._steps.tried + self._gap, min(2 * self._gap, MOST_GAP)

    def _note_sign(self, cause: Cause, evidence: str) -> None:
        if not self._found:
            self._found, self._evidence = cause, evidence

    def failed(self, error: BaseException | None) -> None:
        """Note an error that leaves the script's loop. Raises `SystemExit` if repeating may have caused it."""
        is_in_repeated = self.has_repeated_values or (self._may_have_repeated and ITERATIONS.is_dry)
        if is_in_repeated and (quoted := _quoted(error)):
            self.change(Cause.ERROR, quoted)

    def ended_by(self, error: BaseException) -> None:
        """Like `failed`, for an error that ends the training. Raises `ConfigError` if hooks may have been missed."""
        self.failed(error)
        lacks_backward = ITERATIONS.awaits_call and not (ITERATIONS.backward_weight or ITERATIONS.has_validated)
        quoted = _quoted(error) if lacks_backward and self.is_backward_only else ""
        if quoted and (hooked := first_hooked(self._training.model)):
            raise ConfigError(
                f"the script has failed ({quoted}) after a backward pass that another node computes, so the backward "
                f"hook of `{hooked}` has not run. The nodes cannot share a script that needs its backward hooks in "
                "each step. Let it skip that work if the hook has left nothing, or train on one machine"
            ) from error

    @property
    def has_repeated_values(self) -> bool:
        """Whether the script's latest loss is that of a repeated iteration."""
        is_dry = not ITERATIONS.backward_weight if ITERATIONS.awaits_call else ITERATIONS.is_dry
        return self._may_have_repeated and is_dry

    @property
    def _may_have_repeated(self) -> bool:
        return self.may_change and ITERATIONS.is_on and not ITERATIONS.has_validated

    def change(self, cause: Cause, evidence: str) -> None:
        """Make the run share only its backward passes. Raises `SystemExit`, unless nothing is left to train."""
        ITERATIONS.watcher = None
        if self._steps.detached or self._run().ended:
            self.may_change = False
            return
        # A script that catches each exception gets this one again at its next step.
        self._found, self._evidence, self.step_to_check = cause, evidence, 0
        self._restart(cause)

    def _restart(self, cause: Cause) -> NoReturn:
        fact = f"the nodes share only the backward passes of this script, as {self._reason(cause)}"
        self._header.own_cause = cause
        if trainer_fd() is None:
            raise ConfigError(f"{fact}. Give the callback compute_calls=True, and start the script again on all nodes")
        if not self._header.wants_restart:
            self._header.wants_restart = 1
            inform(f"{fact}. The script starts again, and catches up with the run")
            self._save_state()
        raise SystemExit(RESTART_CODE)
