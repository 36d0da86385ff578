"""End the training script of a leaving node: first by `node.should_stop`, then by SIGTERM, finally by SIGKILL.

    STEPPING --should_stop--> training loop left --cleanup--> ended
        '------- time up: SIGTERM, SIGKILL -------'------------^

After its training loop a script no longer needs its node, so it may clean up while the node leaves.
"""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.core.leaving import LOOP_SHARE, TERM_SHARE
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.supervise import Supervisor
from adpsgd_node.model_buffer.header import Command, TrainerState

IN_ITS_LOOP = frozenset({TrainerState.STEPPING, TrainerState.SETTLING})
"""States in which a trainer checks `should_stop`, and so notices that its node leaves."""


class ScriptEnding:
    """Ends one node's script. Without a supervisor the script has started the node, and is only asked to stop."""

    def __init__(self, node: DaemonNode, supervisor: Supervisor | None, script_ended: Callable[[], bool]) -> None:
        """script_ended: returns whether the script's process has ended."""
        self._node = node
        self._supervisor = supervisor
        self._script_ended = script_ended

    async def end_loop(self, within_s: float) -> bool:
        """Stop the training loop; return whether it stopped in time. A script outside its loop gets SIGTERM at once."""
        node, finished = self._node, self._node.trainer_state is TrainerState.FINISHED
        # Whether to wait for the script to stop by itself: it checks `should_stop`, or this node may not end it.
        asked = self._supervisor is None or node.trainer_state in IN_ITS_LOOP
        node.training.command(Command.STOP)
        if node.link is not None:
            node.link.wake()  # the trainer may be waiting for other nodes
        if finished:
            return True
        if asked:
            share = 1.0 if self._supervisor is None else LOOP_SHARE
            if await node.watch.until(self._out_of_its_loop, share * within_s):
                return True
        if self._supervisor is None:
            return False
        await self._supervisor.stop(within_s * (TERM_SHARE - (LOOP_SHARE if asked else 0.0)))
        return await node.watch.until(self._script_ended, within_s * (1.0 - TERM_SHARE))

    async def end_script(self, tidy_s: float, term_s: float) -> None:
        """Wait `tidy_s` for the script to exit, then send SIGTERM, and SIGKILL after another `term_s`."""
        if self._supervisor is None or await self._node.watch.until(self._script_ended, tidy_s):
            return
        await self._supervisor.stop(term_s)

    def _out_of_its_loop(self) -> bool:
        """Return whether the script has left its training loop, or has ended."""
        return self._script_ended() or self._node.trainer_state not in IN_ITS_LOOP
