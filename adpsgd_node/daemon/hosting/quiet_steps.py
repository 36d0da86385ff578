"""Choose after which step the trainer next wakes the daemon.

Following the trainer takes the daemon some tenths of a millisecond, which a script with short steps loses if it has no
core to spare. So the trainer makes some steps *quietly*, and the daemon then handles them together. Meanwhile the
script does not see the run advance, so the quiet steps are always a small part of the run and of an epoch.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.model_buffer import SharedModelBuffer

QUIET_S = 0.25
"""The daemon follows the trainer about this often at least."""
QUIET_PART = 0.02
"""The quiet steps of all nodes train at most this part of the run so far."""
EPOCH_PART = 0.05
"""The same for an epoch."""
LAST_PART = 0.1
"""The same for the rest of the run, so that the script stops at the target."""


def steps_until_wake(
    *, step_s: float, step_samples: float, done: int, left: float, epoch: float, until_exchange: float
) -> int:
    """Return after how many steps the trainer wakes the daemon; 1: after the next.

    step_samples: the samples that all nodes train during one step.
    done, left, epoch: the samples of the run so far, up to its target, and of an epoch; infinite if unknown.
    until_exchange: the steps until this node starts an exchange.
    """
    if not step_s > 0 or not step_samples > 0:
        return 1
    samples = min(QUIET_PART * done, EPOCH_PART * epoch, LAST_PART * left)
    return max(1, int(min(QUIET_S / step_s, samples / step_samples, until_exchange)))


class QuietSteps:
    """Sets `Header.wake_step` for one node."""

    def __init__(self, node: DaemonNode, follow: Callable[[], None]) -> None:
        """follow: handles the trainer's steps. It is also called if the script pauses among its quiet steps."""
        self._node, self._follow = node, follow
        self._timer: asyncio.TimerHandle | None = None

    def plan(self, step_seconds: Sequence[float]) -> None:
        """Choose the next quiet steps. step_seconds: the durations of the steps that were just handled."""
        if self._timer is not None:
            self._timer.cancel()
        node, model_buffer = self._node, self._node.training.model_buffer
        if model_buffer is None:
            return
        header, steps = model_buffer.header, 1
        if step_seconds and self._has_nothing_to_do():
            target, done = header.target_samples, header.global_samples
            steps = steps_until_wake(
                step_s=sum(step_seconds) / len(step_seconds),
                step_samples=node.training.nodes * header.samples / header.step,
                done=done,
                left=target - done if target else math.inf,
                epoch=header.dataset_size or math.inf,
                until_exchange=node.session.gossip.steps_until_exchange or math.inf,
            )
        header.wake_step = header.step + steps if steps > 1 else 0
        if steps > 1:
            self._timer = asyncio.get_running_loop().call_later(2 * QUIET_S, self._follow)

    def _has_nothing_to_do(self) -> bool:
        """Return whether the daemon need not act after each step, as it must for chunks that come from a device."""
        node, training = self._node, self._node.training
        return (
            isinstance(training.model_buffer, SharedModelBuffer)
            and node.phase is Phase.TRAINING
            and node.session.algorithm.gossips
            and not (training.loss_non_finite_since or node.session.renewal.held)
        )
