"""Interface between the step loop and an algorithm: what a step waits for, and what follows it.

`step_strategy_of` chooses the implementation: `StepStrategy` itself (AD-PSGD, which waits for nothing), `d_psgd`,
`a_psgd` or `allreduce`.

Wait in a step for the daemon, as long as the daemon lives. AD-PSGD never waits.
"""

from __future__ import annotations

import contextlib
import os
import select
from collections.abc import Callable

from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.link import DaemonLink

POLL_INTERVAL_MS = 200
"""Interval at which a waiting step checks whether its daemon still lives, in milliseconds."""


class StepStrategy:
    """What happens around the optimizer steps of a node. For AD-PSGD nothing: no step waits (invariant 3)."""

    waits = False
    """Whether `before_step` must come before the first of several optimizers steps, not before the last."""

    def before_step(self) -> None:
        """Called when the gradient is complete, before the deltas of exchanges are added and the optimizer steps."""

    def apply_deltas(self, replica: Replica) -> None:
        """Add the deltas of exchanges to the parameters, right before the optimizer steps."""
        replica.before_step()

    def after_step(self) -> None:
        """Called after the optimizer's step, before the daemon is notified of it."""

    def between_steps(self) -> None:
        """Called after the daemon was notified of the step, before the script continues."""

    def agrees_to_stop(self, told: bool) -> bool:
        """Return whether the node leaves the training loop now. `told`: whether its daemon asks for that."""
        return told

    def totals(self) -> tuple[int, int] | None:
        """Return steps and samples of all nodes if the algorithm counts them itself; None: use the daemon's totals."""
        return None

    def take_waited_s(self) -> float:
        """Return the seconds spent waiting since the last call, without those in `before_step`."""
        return 0.0

    def stop(self) -> None:
        """Called when the node stops stepping, to finish or detach. May be called again."""

    def close(self) -> None:
        """Close connections to other trainers. Called after `stop`; may be called again."""


class DaemonWait:
    """Waits for a signal from the daemon. `event`: an eventfd that the daemon writes to; closed by `close`."""

    def __init__(self, event: int, link: DaemonLink) -> None:
        self._event = event
        self._link = link
        self._poll = select.poll()
        self._poll.register(event, select.POLLIN)

    def wait(self, condition: Callable[[], bool], meanwhile: Callable[[], object] = lambda: None) -> None:
        """Return once `condition()` is true; until then, call `meanwhile` every `POLL_INTERVAL_MS`.

        Raises `DaemonLostError`, or the error that the daemon sent.
        """
        while not condition():
            if self._poll.poll(POLL_INTERVAL_MS):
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
