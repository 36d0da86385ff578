"""Connect `resume/epochs` with a rewritten loop over epochs, and with the node's own state of that loop.

The script asks for an epoch's first batch, perhaps deep in its functions. To leave the epoch, the loader raises
`EpochLeft`, which the rewritten loop catches. A script joins only at its first backward pass, so it leaves its first
epoch there.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import inspect
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from adpsgd_node.auto.loops.script_state import LEAVABLE, SCRIPT, EpochLeft
from adpsgd_node.auto.loops.stack import OpenLoop, Stack
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.resume.epochs import content, setup
from adpsgd_node.resume.epochs.record import Epoch, EpochRecord
from adpsgd_node.resume.epochs.setup import Finder, Reach, Setup
from adpsgd_node.resume.epochs.trained_epochs import EpochHost, TrainedEpochs
from adpsgd_node.resume.epochs.view import Viewer, once_per_class
from adpsgd_node.resume.plain_json import Encoder, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES
from adpsgd_node.source.liveness import dead_variables
from adpsgd_node.source.loop_names import LoopNames
from adpsgd_node.source.syntax import SOURCES, walk
from adpsgd_node.trainer.checkpoint.optimizer_state import settings_of
from adpsgd_node.trainer.loop import Loop

SAMPLED_TENSORS = 16
"""Tensors of the model whose values are sampled. Reading one on a GPU waits for the device."""

_MISSING_STATE = (NameError, AttributeError, LookupError, TypeError, FileNotFoundError)
"""The errors of a script that misses something which its left epochs would have made."""
_NO_EPOCH_LOOP = "its outermost loop does not have one training pass in each iteration"


class EpochLeaving:
    """Leaves the trained epochs of one script. Its `PlainDriver` reports the loop's events."""

    def __init__(
        self, loop: Loop, position: Callable[[], int], move_to: Callable[[int], None], is_whole: Callable[[], bool]
    ) -> None:
        """position: returns the script's steps. move_to: sets them, at the end of an epoch that it has left.

        is_whole: returns whether the present pass has yielded all its batches.
        """
        self._has_had_all_batches = is_whole
        self._loop, self._position, self._move_to = loop, position, move_to
        self._device = loop.training.guard.inventory.device
        host = EpochHost(
            folder=Path(loop.host.script_folder),
            rank=loop.rank.index,
            device=self._device,
            model_digest=self._model_digest,
            plateau_calls=loop.rates.plateau_calls,
            group_settings=self._group_settings,
            save_loop=self._save_loop,
            load_loop=self._load_loop,
        )
        self._epochs = TrainedEpochs(host)
        self._reach: Reach | None = None
        self._epoch: Epoch | None = None
        """The latest epoch that has asked for a batch."""
        self._is_open = False
        """Whether the loop is still in the iteration of that epoch."""
        self._to_leave = range(0)

    def first_batch(self, this: Pass, *, at_join: bool = False) -> None:
        """Note that a pass over the training data begins. Raises `EpochLeft` if its epoch is to be left."""
        loop, last = self._loop, self._epoch
        if this.shape is None or this.shape.endless or loop.steps.detached or not self._epochs.is_recording:
            return
        if self._is_open and last is not None and last.number == this.epoch:  # the pass before was only a look
            return
        self._end_epoch(_NO_EPOCH_LOOP)
        experiment = _digest(loop.restored.edits, this.shape.size, this.shape.length, loop.rank.count)
        epoch = self._epoch = Epoch(number=this.epoch, experiment=experiment, at_join=at_join)
        epoch.least_progress, epoch.obstacle = (this.epoch + 1) * this.shape.size, self._find_loop(stack := Stack())
        if last is None:
            epoch.start = self._start(stack)
            self._plan(epoch)
        self._is_open = True
        if epoch.number in self._to_leave:
            if epoch.obstacle:
                self._epochs.fail(epoch, epoch.obstacle)
            loop.leave_epoch(this)
            raise EpochLeft
        trains = not loop.passes.is_skipped(this, loop.run())
        self._epochs.first_batch(epoch, None if epoch.obstacle else self._reach, trains=trains)

    def pass_ended(self) -> None:
        self._epochs.pass_ended()

    def iteration_began(self) -> None:
        """Note that the loop over epochs begins another iteration."""
        if self._is_open and self._epoch is not None:
            this = self._loop.passes.current
            has_trained = this is not None and this.epoch == self._epoch.number
            is_whole = this is not None and (this.closed or self._has_had_all_batches())
            self._end_epoch("" if has_trained and is_whole else _NO_EPOCH_LOOP)

    def loop_ended(self) -> None:
        self._end_epoch("it has several loops over epochs")
        self._reach, SCRIPT.epoch_loop = None, ""  # the frame would keep its variables alive

    def _end_epoch(self, obstacle: str) -> None:
        if self._is_open:
            self._is_open = False
            self._epochs.epoch_ended(obstacle)

    def caught(self) -> tuple[type[BaseException], ...]:
        """Return the exceptions that the loop over epochs is to pass to `handle`."""
        if self._epoch is None or not self._to_leave or self._epoch.number < self._to_leave.start:
            return ()
        is_unproven = self._epoch.number <= self._to_leave.stop or self._loop.memory.is_catching_up
        return (EpochLeft, *_MISSING_STATE) if is_unproven else ()

    def handle(self, error: BaseException | None) -> None:
        """Give the script the data of the epoch that it has left. For any other exception, raise `ReplayError`."""
        assert self._epoch is not None, "see `caught`"
        assert self._reach is not None, "the loop is running"
        if not isinstance(error, EpochLeft):
            self._epochs.fail(self._epoch, f"it has raised {type(error).__name__} without a replay")
        self._is_open = False
        self._epochs.restore(self._epoch.number, self._reach)

    # The script's loop

    def _find_loop(self, stack: Stack) -> str:
        """Note the outermost running loop. Return why `EpochLeft` would not get there; empty if it would."""
        if not stack.loops or (outer := stack.loops[0]).running.scope.file not in SOURCES:
            return "its loop over epochs is not in the project's own code"
        if outer.key not in LEAVABLE:
            return "its loop over epochs is in a generator, or inside another loop of its function"
        if self._reach is None or SCRIPT.epoch_loop != outer.key:
            try:
                self._reach, SCRIPT.epoch_loop = self._reach_of(outer), outer.key
            except RecursionError:
                return "its source is nested too deeply"
        self._reach = replace(self._reach, frame=outer.running.frame)
        for running in stack.frames[stack.frames.index(outer.running) :]:
            for node in _catching(outer.node if running is outer.running else running.scope.node):
                if node.lineno <= running.line <= (node.body[-1].end_lineno or 0):
                    return f"a `finally` or a bare `except` is around its pass ({running.scope.file}:{node.lineno})"
        return ""

    def _reach_of(self, outer: OpenLoop) -> Reach:
        frame, scope = outer.running.frame, outer.running.scope
        names = LoopNames(outer.node, scope.file, SOURCES)
        dead = dead_variables(outer.node, scope.node.body, frame.f_code)
        return Reach(
            frame=frame,
            dead=dead,
            names=names,
            viewer=Viewer(names),
            in_checkpoints=self._saved,
            counters=lambda: self._loop.driver.counted()[1],
        )

    def _start(self, stack: Stack) -> str:
        """Return a digest of the settings that the script may have changed without an edit, as by its environment."""
        loop, numbers_of_loop = self._loop, stack.loops[0].numbers if stack.loops else None
        fields = (item for scheduler in loop.rates.schedulers() for item in vars(scheduler).items())
        numbers = sorted(repr(item) for item in fields if type(item[1]) in (int, float) and item[0][0] != "_")
        return _digest(
            None if numbers_of_loop is None else len(numbers_of_loop),
            numbers,
            list(map(settings_of, loop.training.optimizers)),
        )

    def _plan(self, first: Epoch) -> None:
        """Choose the epochs to leave, which must be the same on all ranks, and say so."""
        loop, own = self._loop, self._epochs.record
        others = (EpochRecord(own.path.parent, rank) for rank in range(1, 0 if loop.rank.index else loop.rank.count))
        plans = [record.leavable(first, loop.run().progress) for record in (own, *others)]
        if plans[0][0] and (obstacle := first.obstacle or loop.memory.why_replay()):
            plans = [(range(0), obstacle)]
        start = loop.decide(lambda: max(epochs.start for epochs, _ in plans))
        self._to_leave = range(start, loop.decide(lambda: min(epochs.stop for epochs, _ in plans)))
        # In a finished run, the node detaches after the first replayed epoch.
        if loop.run().ended and first.number not in self._to_leave:
            self._to_leave = range(0)
        loop.check.restart.plan(self._to_leave, next((obstacle for _, obstacle in plans if obstacle), ""))

    # The node's state

    def _saved(self) -> set[int]:
        training = self._loop.training
        groups = (group for optimizer in training.optimizers for group in optimizer.param_groups)
        states = (optimizer.state for optimizer in training.optimizers)
        return set(map(setup.identity, (*self._tensors(), *training.copies.averages.tensors(), *groups, *states)))

    def _tensors(self) -> list[torch.Tensor]:
        """Return the model's tensors that checkpoints have: the exchanged ones, and the integer buffers."""
        inventory = self._loop.training.guard.inventory
        buffers = ((module, *item) for module in inventory.model.modules() for item in module._buffers.items())
        stored = (buffer for module, name, buffer in buffers if name not in module._non_persistent_buffers_set)
        integers = (buffer for buffer in stored if buffer is not None and not buffer.is_floating_point())
        return [*(entry.current() for entry in inventory.exchanged), *integers]

    def _model_digest(self) -> object:
        this, tensors = self._loop.passes.current, self._tensors()
        if this is not None and not this.held_ahead:  # else the last step's update of an average follows the pass's end
            tensors += self._loop.training.copies.averages.tensors()
        sampled = map(content.digest, tensors[:: len(tensors) // SAMPLED_TENSORS + 1])
        return [0 if tensor.is_inference() else tensor._version for tensor in tensors], list(sampled)

    def _groups(self) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        """Return each parameter group with its settings. Its other entries are state, which checkpoints have."""
        return [
            (group, {name: value for name, value in group.items() if name in names and _is_setting(value)})
            for optimizer in self._loop.training.optimizers
            for names in [_arguments(type(optimizer))]
            for group in optimizer.param_groups
        ]

    def _group_settings(self) -> dict[setup.Path, Any]:
        entries = ((at, *item) for at, (_, settings) in enumerate(self._groups()) for item in settings.items())
        return {("param_groups", at, name): str(value) for at, name, value in entries}

    def _save_loop(self, epoch: Epoch, before: Setup) -> None:
        loop = self._loop
        found = ((before.path_of(scheduler), scheduler) for scheduler in loop.rates.schedulers())
        epoch.loop = {
            "groups": Encoder(MAX_DATA_BYTES).encode([settings for _, settings in self._groups()]),
            "schedulers": [(path, loop.rates.state_of(scheduler)) for path, scheduler in found if path],
            "step_batches": loop.passes.step_batches * loop.passes.step_size_is_known,
            "position": self._position(),
        }

    def _load_loop(self, epoch: Epoch, find: Finder) -> None:
        loop, stored = self._loop, epoch.loop
        loop.passes.expect(None, stored["step_batches"])
        for path, state in stored["schedulers"]:
            loop.rates.resume(find(*path), state)
        for (group, _), settings in zip(self._groups(), decode(stored["groups"], self._device), strict=True):
            for name, value in settings.items():
                is_tensor = isinstance(group.get(name), torch.Tensor)  # a compiled step has its address
                group[name] = group[name].fill_(value) if is_tensor else value
        self._move_to(stored["position"])


@functools.cache
def _catching(scope: Any) -> list[ast.Try]:
    """Return the `try` statements of a loop or function that would run code on the way of `EpochLeft`."""
    blocks = (node for node in walk(scope.body) if isinstance(node, ast.Try))
    kinds = ((node, [ast.unparse(case.type or ast.Name("BaseException")) for case in node.handlers]) for node in blocks)
    return [node for node, caught in kinds if node.finalbody or "BaseException" in "".join(caught)]


@once_per_class
def _arguments(optimizer: type) -> frozenset[str]:
    """Return the names of the settings that the constructors of an optimizer take."""
    constructors = (vars(base)["__init__"] for base in optimizer.__mro__[:-1] if "__init__" in vars(base))
    return frozenset({"lr", "initial_lr"}).union(*(inspect.signature(init).parameters for init in constructors))


def _is_setting(value: Any) -> bool:
    if isinstance(value, tuple | list):
        return bool(value) and all(isinstance(part, int | float) for part in value)
    return isinstance(value, int | float) or getattr(value, "ndim", None) == 0


def _digest(*values: object) -> str:
    return hashlib.blake2b(os.fsencode(repr(values)), digest_size=8).hexdigest()
