"""Define the interface between the step loop and an algorithm: what a step waits for, and what follows the step.

`step_strategy_of` chooses the implementation: `StepStrategy` itself for AD-PSGD, which waits for nothing, or a subclass
from `baselines`. Strategies whose steps wait for the daemon use `DaemonWait`, which notices if the daemon dies.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import time
from collections.abc import Callable

from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.link import DaemonLink

POLL_INTERVAL_MS = 200
"""Interval at which a waiting step checks whether its daemon still lives, in milliseconds."""


class StepStrategy:
    """The hooks that a node calls around each optimizer step.

    The order is `before_step`, `apply_deltas`, the optimizer's step, `after_step`, `between_steps`. This base class is
    the strategy of AD-PSGD, in which no step waits (invariant 3 in docs/internals/architecture.md).
    """

    waits = False
    """Whether steps wait for other nodes. With several optimizers, `before_step` and `apply_deltas` then run before the
    first optimizer's step, and otherwise before the last one's."""

    acts = False
    """Whether the class overrides any method. A usual step does not spend calls on those of this base class."""

    def __init_subclass__(cls) -> None:
        cls.acts = True

    def before_step(self) -> None:
        """Called when the gradient is complete, before the deltas of exchanges are added and the optimizer steps."""

    def apply_deltas(self, replica: Replica) -> None:
        """Add the deltas, the changes from exchanges with other nodes, right before the optimizer steps."""
        replica.before_step()

    def after_step(self) -> None:
        """Called after the optimizer's step, before the daemon is notified of it."""

    def between_steps(self) -> None:
        """Called after the daemon was notified of the step, before the script continues."""

    def agrees_to_stop(self, told: bool) -> bool:
        """Return whether the node is to leave the training loop at this point.

        told: whether the daemon has asked for a stop, or reports that the run has reached its target.
        """
        return told

    def totals(self) -> tuple[int, int] | None:
        """Return the steps and samples of all nodes if the algorithm counts them; None to use the daemon's totals."""
        return None

    def take_waited_s(self) -> float:
        """Return the seconds spent waiting since the last call, without those in `before_step`."""
        return 0.0

    def without_steps(self) -> contextlib.AbstractContextManager[None]:
        """Return a block between two steps in which `Replica.flush` works for a sharded model. All ranks enter it."""
        return contextlib.nullcontext()

    def stop(self) -> None:
        """Called when the node stops stepping, to finish or detach. May be called again."""

    def close(self) -> None:
        """Close connections to other trainers. Called after `stop`; may be called again."""


class DaemonWait:
    """Waits for a condition that the daemon brings about, for as long as the daemon lives."""

    def __init__(self, event: int, link: DaemonLink) -> None:
        """Take ownership of `event`, the eventfd with which the daemon wakes this trainer; `close` closes it."""
        self._event = event
        self._link = link
        self._poll = select.poll()
        self._poll.register(event, select.POLLIN)

    def wait(self, condition: Callable[[], bool], meanwhile: Callable[[], object] = lambda: None) -> None:
        """Block until `condition()` is true. Raises `DaemonLostError`, or the error that the daemon sent.

        meanwhile: called whenever `POLL_INTERVAL_MS` have passed without a signal from the daemon.
        """
        self.wait_until(condition, math.inf, meanwhile)

    def wait_until(
        self, condition: Callable[[], bool], deadline: float, meanwhile: Callable[[], object] = lambda: None
    ) -> None:
        """Like `wait`, but return at `deadline` at the latest, which is a time of `time.monotonic`."""
        while not condition() and (left_s := deadline - time.monotonic()) > 0:
            if self._poll.poll(min(POLL_INTERVAL_MS, 1000 * left_s)):
                with contextlib.suppress(BlockingIOError):  # read elsewhere already: `condition` decides
                    os.eventfd_read(self._event)
                continue
            self._link.check()
            meanwhile()

    def close(self) -> None:
        """Close the descriptor; may be called again."""
        if self._event >= 0:
            os.close(self._event)
            self._event = -1
