"""Provide what the records of epochs and of rounds share: the objects of a running loop, and the node's own state."""

from __future__ import annotations

import ast
import functools
import hashlib
import inspect
import os
from typing import Any

import torch

from adpsgd_node.auto.loops.stack import OpenLoop, Stack
from adpsgd_node.resume.epochs import setup
from adpsgd_node.resume.epochs.setup import Finder, Reach, Setup
from adpsgd_node.resume.epochs.view import Viewer, once_per_class
from adpsgd_node.resume.plain_json import Encoder, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES
from adpsgd_node.source.liveness import dead_variables
from adpsgd_node.source.loop_names import LoopNames
from adpsgd_node.source.syntax import SOURCES, walk
from adpsgd_node.trainer.checkpoint.optimizer_state import settings_of
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.search import instances_of

MISSING_STATE = (NameError, AttributeError, LookupError, TypeError, FileNotFoundError)
"""The errors of a script that misses something which its left epochs or rounds would have made."""


class LoopState:
    """Reads and sets the state of one script's loop."""

    def __init__(self, loop: Loop) -> None:
        self.device = loop.training.guard.inventory.device
        self._loop = loop
        self._sources: dict[str, tuple[LoopNames, frozenset[str]]] = {}
        """The names and the dead variables of each loop so far, by its key."""

    def reach_of(self, running: OpenLoop, *, follows_passes: bool = False) -> Reach:
        """Return what a loop can reach. Raises `RecursionError`. follows_passes: see `Viewer`."""
        frame, scope = running.running.frame, running.running.scope
        if running.key not in self._sources:
            # A loop around this one may read what this one leaves.
            around = scope.loops_at(running.running.line)
            loops = around[: around.index(running.node) + 1] if follows_passes else [running.node]
            dead = frozenset.intersection(*(dead_variables(one, scope.node.body, frame.f_code) for one in loops))
            self._sources[running.key] = LoopNames(running.node, scope.file, SOURCES), dead.union(running.targets)
        names, dead = self._sources[running.key]
        viewer = Viewer(names, follows_passes=follows_passes)
        return Reach(frame=frame, dead=dead, names=names, viewer=viewer, in_checkpoints=self._saved)

    def start(self, stack: Stack) -> str:
        """Return a digest of the settings that the script may have changed without an edit, as by its environment."""
        loop, numbers_of_loop = self._loop, stack.loops[0].numbers if stack.loops else None
        fields = (item for scheduler in loop.rates.schedulers() for item in vars(scheduler).items())
        numbers = sorted(repr(item) for item in fields if type(item[1]) in (int, float) and item[0][0] != "_")
        return digest(
            None if numbers_of_loop is None else len(numbers_of_loop),
            numbers,
            list(map(settings_of, loop.training.optimizers)),
        )

    def save(self, before: Setup) -> dict[str, Any]:
        """Return the parameter groups' settings, and what the node has counted. Raises `UnrepeatableError`."""
        loop = self._loop
        found = ((before.path_of(scheduler), scheduler) for scheduler in loop.rates.schedulers())
        return {
            "groups": Encoder(MAX_DATA_BYTES).encode([settings for _, settings in self._groups()]),
            "schedulers": [(path, loop.rates.state_of(scheduler)) for path, scheduler in found if path],
            "step_batches": loop.passes.step_batches * loop.passes.step_size_is_known,
        }

    def load(self, stored: dict[str, Any], find: Finder) -> None:
        """Set a result of `save`."""
        loop = self._loop
        loop.passes.expect(None, stored["step_batches"])
        for path, state in stored["schedulers"]:
            loop.rates.resume(find(*path), state)
        for (group, _), settings in zip(self._groups(), decode(stored["groups"], self.device), strict=True):
            for name, value in settings.items():
                is_tensor = isinstance(group.get(name), torch.Tensor)  # a compiled step has its address
                group[name] = group[name].fill_(value) if is_tensor else value

    def await_device(self) -> None:
        """Call it before the node times its own work. CUDA spins while it waits, which would count as that work."""
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)

    @staticmethod
    def scalers() -> list[Any]:
        """Return the script's enabled `GradScaler` objects."""
        return [one for one in instances_of(torch.GradScaler) if one.is_enabled()]

    def _saved(self) -> set[int]:
        training = self._loop.training
        groups = (group for optimizer in training.optimizers for group in optimizer.param_groups)
        states = (optimizer.state for optimizer in training.optimizers)
        return set(map(setup.identity, (*self.tensors(), *training.copies.averages.tensors(), *groups, *states)))

    def tensors(self) -> list[torch.Tensor]:
        """Return the model's tensors that checkpoints have: the exchanged ones, and the integer buffers."""
        inventory = self._loop.training.guard.inventory
        buffers = ((module, *item) for module in inventory.model.modules() for item in module._buffers.items())
        stored = (buffer for module, name, buffer in buffers if name not in module._non_persistent_buffers_set)
        integers = (buffer for buffer in stored if buffer is not None and not buffer.is_floating_point())
        return [*(entry.current() for entry in inventory.exchanged), *integers]

    def _groups(self) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        """Return each parameter group with its settings. Its other entries are state, which checkpoints have."""
        return [
            (group, {name: value for name, value in group.items() if name in names and _is_setting(value)})
            for optimizer in self._loop.training.optimizers
            for names in [_arguments(type(optimizer))]
            for group in optimizer.param_groups
        ]

    def group_settings(self) -> dict[setup.Path, Any]:
        entries = ((at, *item) for at, (_, settings) in enumerate(self._groups()) for item in settings.items())
        return {("param_groups", at, name): str(value) for at, name, value in entries}


def why_not_caught(stack: Stack, loop: OpenLoop) -> str:
    """Return why `RoundLeft` would not get from here to a loop without running the script's code; empty if it would."""
    for running in stack.frames[stack.frames.index(loop.running) :]:
        for node in _catching(loop.node if running is loop.running else running.scope.node):
            if node.lineno <= running.line <= (node.body[-1].end_lineno or 0):
                return f"a `finally` or a bare `except` is around its pass ({running.scope.file}:{node.lineno})"
    return ""


@functools.cache
def _catching(scope: Any) -> list[ast.Try]:
    """Return the `try` statements of a loop or function that would run code on the way of `RoundLeft`."""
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


def digest(*values: object) -> str:
    return hashlib.blake2b(os.fsencode(repr(values)), digest_size=8).hexdigest()
