"""Remember how much larger an optimizer's second moments are than whole steps would have made them.

The rate of a divided step makes up for that size (`divided.py`). So the size goes with the moments: into a checkpoint,
and to a node that joins late.
"""

from __future__ import annotations

import math
import weakref

from torch.optim import Optimizer

from adpsgd_node.core.gain.division import MAX_DIVISOR, SecondMoments

_followed = weakref.WeakKeyDictionary[Optimizer, SecondMoments]()


def followed(optimizer: Optimizer, whole_steps: int) -> SecondMoments:
    """Return what follows the size of an optimizer's moments. whole_steps: those made, if nothing has followed yet."""
    if optimizer not in _followed:
        _followed[optimizer] = SecondMoments(_memory(optimizer), whole_steps)
    return _followed[optimizer]


def is_known(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has a recorded size, which each further step must then update."""
    return optimizer in _followed


def of(optimizer: Optimizer) -> float:
    """Return the size of an optimizer's moments; 1 if all its steps were whole."""
    return _followed[optimizer].size if optimizer in _followed else 1.0


def loaded(optimizer: Optimizer, size: object) -> None:
    """Record that an optimizer has got other moments. size: as their file states it, if it does."""
    steps = next((state.get("step", math.inf) for state in optimizer.state.values() if isinstance(state, dict)), 0)
    try:
        size, steps = float(str(size or 1)), float(steps)
    except (ValueError, TypeError, RuntimeError):  # the file is damaged, or the optimizer's "step" is no number
        size, steps = 1.0, math.inf
    _followed[optimizer] = SecondMoments(_memory(optimizer), max(0.0, steps), min(max(1.0, size), MAX_DIVISOR))


def _memory(optimizer: Optimizer) -> float:
    """Return the part of its second moments that an optimizer keeps in a step; 0 if it shows none, as Lion and Muon."""
    for group in optimizer.param_groups:
        memory = (group.get("betas") or (0, group.get("alpha", 0)))[1:2]
        if "eps" in group and memory and memory[0] and 0 < memory[0] < 1:
            return float(memory[0])
    return 0.0
