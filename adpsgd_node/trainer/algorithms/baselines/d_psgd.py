"""Make the steps of D-PSGD, in which a node averages with all its neighbors while it computes its gradient.

The gradient and the average start from the same parameters (Lian et al. 2017, arXiv 1705.09056, algorithm 1), so an
optimizer step waits until both are complete.
"""

from __future__ import annotations

from adpsgd_node.model_buffer.header import Command, Header
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.interruptions.pause import Pause


class DPsgdStrategy(StepStrategy):
    """Makes each step wait for the daemon's round of averaging.

    In round k, the daemon averages the parameters after step k with those of the neighbors. Meanwhile, the script
    computes the gradient for step k + 1 from these same parameters.
    """

    waits = True

    def __init__(self, header: Header, replica: Replica, daemon_wait: DaemonWait, pause: Pause) -> None:
        self._header = header
        self._replica = replica
        self._daemon_wait = daemon_wait
        self._pause = pause

    def before_step(self) -> None:
        """Wait until this round's average is complete, and load it. A node that is told to stop does not wait."""
        header = self._header
        # An export asks the trainer to pause, which may hold up the round. That request is usually answered after a
        # step, but no step can end before the round does, so it is answered during the wait.
        self._daemon_wait.wait(
            lambda: header.released_step >= header.step or header.command is Command.STOP, meanwhile=self._pause.check
        )
        self._replica.catch_up()

    def after_step(self) -> None:
        """Publish all parameters to the daemon at once, for the next round."""
        self._replica.flush()
