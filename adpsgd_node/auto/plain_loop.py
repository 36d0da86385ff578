"""Make a plain training loop, also one of Accelerate, join the run at its first backward pass.

By then the script has built, loaded and resumed everything, and the pass that is open shows the training loader. Until
then each pass has the order of the run's first epoch. So on the node that starts the run, the batches that the script
has taken are the ones that it would have been dealt; on other nodes, the first step is void.

torch has no hook for the creation of an optimizer, a loader's pass or a backward pass, so these three are patched.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto.choice import choose, described
from adpsgd_node.auto.optimizers import live_optimizers, note_created, stepping
from adpsgd_node.errors import ConfigError
from adpsgd_node.plane.place import DataParallelRank
from adpsgd_node.trainer.data.loader import Batches, DealtLoader, index_sampler, indexed_by
from adpsgd_node.trainer.data.order import ALONE, is_sharded, length_of, order_of
from adpsgd_node.trainer.hook import not_compiled
from adpsgd_node.trainer.join import has_joined, join
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.ranks.rank import this_rank
from adpsgd_node.trainer.unchanged_script import LOOP_LINES, mark_unchanged, reworded_errors

_DEALT = "_adpsgd_dealt"
"""Attribute of a training loader with its `DealtLoader`."""


class ScriptWatch:
    """Watches one script until it trains, and then finishes its node after the last pass."""

    def __init__(self) -> None:
        self._left_to_framework = False
        """Whether a callback makes the script join."""
        self._run = ""
        self._pid = os.getpid()
        self._passes: list[weakref.ref[_EarlyPass]] = []
        """Those that have handed out a batch before the script joined, the one that did so last at the end."""
        self._latest: tuple[DataLoader[Any], int] | None = None
        """The loader of that one, and its batches so far: the script may have dropped its iterator."""
        self._node: Node | None = None
        self._finished = False
        self._data: Any = None
        self._busy = contextlib.ExitStack()
        self._iterate: Callable[[Any], Iterator[Any]] = DataLoader.__iter__

    def install(self, run: str) -> None:
        """Patch torch. run: the run's name, from which the order of the data follows."""
        self._run = run
        create, backward = Optimizer.__init__, torch.autograd.backward

        @functools.wraps(create)
        def created(optimizer: Optimizer, *given: Any, **named: Any) -> None:
            create(optimizer, *given, **named)
            note_created(optimizer)

        @functools.wraps(backward)
        def went_backward(*given: Any, **named: Any) -> None:
            backward(*given, **named)
            if self._waits and self._latest is not None and live_optimizers():
                self._join()
            if not self._waits and torch.autograd.backward is went_backward:
                torch.autograd.backward = backward

        Optimizer.__init__ = created  # type: ignore[assignment]
        torch.autograd.backward = went_backward
        DataLoader.__iter__ = functools.wraps(self._iterate)(lambda loader: self._begin_pass(loader))  # type: ignore[assignment]
        register_optimizer_step_pre_hook(_lazily_not_compiled(self._before_step))
        register_optimizer_step_post_hook(_lazily_not_compiled(self._after_step))

    def end(self, *, succeeded: bool) -> None:
        """Finish the node as the script has ended, or detach it. Raises `ConfigError` if it has never trained."""
        self._busy.close()
        if self._node is not None and os.getpid() == self._pid:
            self._node.finish() if succeeded else self._node.detach()
        elif succeeded and self._waits:
            raise ConfigError(
                "--auto found no training in this script: no backward pass on a batch of a torch DataLoader, with an "
                f"optimizer of torch.optim, in the script's own process. {LOOP_LINES}"
            )

    def leave_to_framework(self, callbacks: list[Any], kind: type[Any]) -> bool:
        """Note that a framework's trainer begins; return whether it needs a callback of this kind, as it has none."""
        waited, self._left_to_framework = self._waits, True
        ours = [one for one in callbacks if isinstance(one, kind)]
        if not waited and not any(type(one) is kind or one.node is None for one in ours):
            raise ConfigError(
                "--auto follows one training, and this script begins a second one, which would train this node alone: "
                "run it as a script of its own"
            )
        return not ours

    @staticmethod
    def announce(model: object, optimizers: Sequence[object], loader: object) -> None:
        """Log what the run trains."""
        by = " and ".join(described(getattr(one, "optimizer", one)) for one in optimizers)
        print(f"adpsgd-node --auto: the run trains {described(model)} by {by} on {described(loader)}", file=sys.stderr)

    @staticmethod
    def is_due(node: Node) -> bool:
        """Return whether the last training pass has ended."""
        loop = loop_of(node)
        return loop.passes.current is not None and loop.passes.current.complete and loop.is_last_pass

    def handed_out(self, early: _EarlyPass) -> None:
        """Note that a pass has handed out a batch before the script joined."""
        self._passes = [one for one in self._passes if one() not in (None, early)] + [weakref.ref(early)]
        self._latest = early.loader, early.handed

    def early_batches(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Begin a pass in the order of the run's first epoch, if ranks would get the same parts of it as they do."""
        rank = this_rank()
        place, sampler = ALONE if rank is None else DataParallelRank(rank.number, rank.count), index_sampler(loader)
        if isinstance(loader.dataset, IterableDataset) or length_of(sampler) == 0:
            return self._iterate(loader)
        order = order_of(loader, sampler, self._run, place)
        if order.endless or (place.count > 1 and not is_sharded(sampler, place.count)):
            return self._iterate(loader)
        with indexed_by(loader, order.whole(0)):
            return self._iterate(loader)

    @property
    def _waits(self) -> bool:
        """Whether the script has yet to join, and nothing else makes it."""
        return self._node is None and not self._left_to_framework and not has_joined() and os.getpid() == self._pid

    def _begin_pass(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Replaces `DataLoader.__iter__`."""
        if self._waits and torch.is_grad_enabled():
            return _EarlyPass(self, loader)
        if self._node is None or os.getpid() != self._pid:
            return self._iterate(loader)
        if not torch.is_grad_enabled():
            self._finish_if_due(any_batches_left=True)
            self._mark_busy("evaluation")
        # Scripts also make a new loader for each epoch, and a new data set for it.
        alike = type(loader.dataset) is type(self._data) and length_of(loader.dataset) == length_of(self._data)
        trains = vars(loader).get(_DEALT) is not None or (alike and torch.is_grad_enabled())
        return Batches(self._dealt(loader)) if trains else self._iterate(loader)

    def _dealt(self, loader: DataLoader[Any]) -> DealtLoader:
        assert self._node is not None, "the script has joined"
        if vars(loader).get(_DEALT) is None:
            vars(loader)[_DEALT] = DealtLoader(loader, loop_of(self._node), self._iterate)
        return vars(loader)[_DEALT]  # type: ignore[no-any-return]

    def _join(self) -> None:
        """Join the run after the first backward pass, and let the open pass go on with dealt batches."""
        assert self._latest is not None, "a loader has handed out a batch"
        gc.collect()  # optimizers and models that the script has replaced
        (loader, handed), optimizers = self._latest, stepping(live_optimizers())
        passes = [early for one in reversed(self._passes) if (early := one()) is not None]
        # In `zip`, passes over other data of the same length go along with the first one, as in later epochs.
        size, open_ = length_of(loader.dataset), dict[int, _EarlyPass]()
        for early in passes:
            if early.loader is loader or (
                early.loader.dataset is not loader.dataset and length_of(early.loader.dataset) == size is not None
            ):
                open_.setdefault(id(early.loader), early)
        zipped = sorted(open_.values(), key=lambda early: early.began)
        if len(zipped) > 1:
            loader, handed = zipped[0].loader, zipped[0].handed
        choice = choose(optimizers)
        self.announce(choice.model, optimizers, loader)
        mark_unchanged(LOOP_LINES)
        with reworded_errors():
            self._node, self._data = join(choice.model, optimizers, **choice.options), loader.dataset
        loop = loop_of(self._node)
        loop.on_pass_end = self._pass_ended
        rest = Batches(self._dealt(loader))
        rest.adopt(handed)
        for early in zipped:
            if early.loader is loader and (len(zipped) > 1 or early is passes[0]):
                early.rest = rest
            elif early.loader is not loader:
                early.rest = Batches(self._dealt(early.loader))
                early.rest.go_along(rest, early.handed)
        loop.passes.backward()

    def _before_step(self, optimizer: Optimizer, given: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Refuse a step that would train this node alone. With a closure, its backward pass is yet to come."""
        if self._waits and self._latest is not None and callable(closure := named.get("closure") or given[-1]):
            closure()
        if self._waits and any(one.grad is not None for group in optimizer.param_groups for one in group["params"]):
            raise ConfigError(
                f"--auto cannot divide this script's data among the nodes: {described(optimizer)} makes a step, but "
                f"no backward pass on a batch of a torch DataLoader came before. {LOOP_LINES}"
            )

    def _after_step(self, *_: Any) -> None:
        if self._node is not None and os.getpid() == self._pid:
            self._busy.close()
            self._finish_if_due()

    def _pass_ended(self) -> None:
        self._finish_if_due()
        self._mark_busy("the end of an epoch")

    def _mark_busy(self, what: str) -> None:
        """Keep the script from counting as stalled until its next step."""
        self._busy.close()
        if self._node is not None and not self._finished:
            self._busy.enter_context(self._node.busy(what))

    def _finish_if_due(self, *, any_batches_left: bool = False) -> None:
        """Agree on the run's model after the last training pass, so that the script evaluates and saves that one.

        any_batches_left: whether to do so even if a wrapper has taken batches of it that were in no step.
        """
        assert self._node is not None, "the script has joined"
        last = loop_of(self._node).passes.current
        if not self._finished and self.is_due(self._node) and last and (any_batches_left or not last.pending):
            self._finished = True
            self._busy.close()
            self._node.finish()


class _EarlyPass:
    """The iterator of a pass that begins before the script has joined."""

    def __init__(self, watch: ScriptWatch, loader: DataLoader[Any]) -> None:
        self.loader = loader
        self.began = 0
        """When the script asked for its first batch."""
        self.handed = 0
        self.rest: Batches | None = None
        """Hands out the further batches, once this has turned out to be a training pass."""
        self._watch = watch
        self._batches: Iterator[Any] | None = None

    def __iter__(self) -> _EarlyPass:
        return self

    def __len__(self) -> int:
        return len(self.loader)

    def __next__(self) -> Any:
        if self.rest is not None:
            self._batches = None  # ends the workers
            return next(self.rest)
        if self._batches is None:
            self.began, self._batches = time.monotonic_ns(), self._watch.early_batches(self.loader)
        batch = next(self._batches)
        self.handed += 1
        self._watch.handed_out(self)
        return batch


def _lazily_not_compiled(hook: Callable[..., None]) -> Callable[..., None]:
    """Exclude a hook from torch.compile, without importing the compiler while torch itself is being imported."""
    disabled = functools.cache(lambda: not_compiled(hook))
    return lambda *given: disabled()(*given)


WATCH = ScriptWatch()


def install(_torch: ModuleType, run: str) -> None:
    """Patch torch; see `ScriptWatch.install`."""
    WATCH.install(run)
