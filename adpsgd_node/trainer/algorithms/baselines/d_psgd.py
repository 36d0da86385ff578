"""Steps of D-PSGD: the gradient and the average over all neighbors start from the same parameters (Lian et al. 2017,
arXiv 1705.09056, algorithm 1), so a step waits until both are there.
"""

from __future__ import annotations

from adpsgd_node.model_buffer.header import Command, Header
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.pause import Pause


class DPsgdStrategy(StepStrategy):
    """Round k averages the parameters after step k with the neighbors' while their gradient is computed."""

    waits = True

    def __init__(self, header: Header, replica: Replica, daemon_wait: DaemonWait, pause: Pause) -> None:
        self._header = header
        self._replica = replica
        self._daemon_wait = daemon_wait
        self._pause = pause

    def before_step(self) -> None:
        """Wait until this round's average is complete, and load it. A node told to stop no longer waits."""
        header = self._header
        # A request to copy the parameters may hold up the round; it is answered here, as no step ends before.
        self._daemon_wait.wait(
            lambda: header.released_step >= header.step or header.command is Command.STOP, meanwhile=self._pause.check
        )
        self._replica.catch_up()

    def after_step(self) -> None:
        """Publish all parameters at once, for the next round."""
        self._replica.flush()
