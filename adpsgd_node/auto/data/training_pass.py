"""Choose the pass that has the training data, among those from which a script has read before it joined."""

from __future__ import annotations

import math
from collections.abc import Sequence

from adpsgd_node.auto.data.early_pass import EarlyPass
from adpsgd_node.auto.data.loader_snapshot import script_loader
from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.loops import range_bounds, rounds_of
from adpsgd_node.source.syntax import is_at_header
from adpsgd_node.trainer.data.order import length_of


def enclosing_pass(passes: Sequence[EarlyPass]) -> EarlyPass | None:
    """Return the pass whose `for` loop encloses the present backward pass; None if no running loop takes batches.

    An augmentation may read a loader of its own in each step, so the latest batch need not be the training data.

    passes: the open passes, that with the latest batch first.
    """
    frames = running_frames()
    for running in frames:
        for loop in reversed(running.loops):
            of_loop = [
                early
                for early in passes
                if any(file == running.scope.file and is_at_header(loop, line) for file, line in early.reading)
            ]
            if of_loop:
                # A generator around the loader may mix noise in by `next`. And the shortest loader ends a `zip`.
                return min(of_loop, key=lambda early: (not early.is_looped_over, _batches_of(early.loader) or math.inf))
    return _counted_pass(passes, frames)


def _counted_pass(passes: Sequence[EarlyPass], frames: Sequence[Running]) -> EarlyPass | None:
    """Return the pass whose batches the innermost loop counts, as in `for index in range(len(loader)): next(it)`."""
    running = next((running for running in frames if running.loops), None)
    if running is None or not range_bounds(running.loops[-1]):
        return None
    rounds = rounds_of(running.loops[-1], running)
    return next((early for early in passes if rounds and _batches_of(early.loader) == rounds), None)


def zipped_with(loader: object, passes: Sequence[EarlyPass]) -> list[EarlyPass]:
    """Return the latest pass over a loader, and those that go along with it, as in `zip`; the earliest first.

    These read other data of the same length, whose rows may belong to those of the first.
    """
    data = getattr(loader, "dataset", None)
    shape = length_of(data), _batches_of(loader)
    found: dict[int, EarlyPass] = {}
    for early in passes:
        has_shape = shape[0] is not None and (length_of(early.loader.dataset), _batches_of(early.loader)) == shape
        if early.loader is loader or (has_shape and early.loader.dataset is not data):
            found.setdefault(id(early.loader), early)
    return sorted(found.values(), key=lambda early: early.began)


def _batches_of(loader: object) -> int | None:
    """Return the length of a loader. A snapshot from within its `__init__` may lack what `__len__` reads."""
    return length_of(script_loader(loader))
