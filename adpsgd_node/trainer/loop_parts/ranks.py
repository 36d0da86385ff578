"""Give all ranks of a node the decisions of rank 0, so that their loops stay alike."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from adpsgd_node.core.loop.passes import Batch, Kind
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.trainer.loop_parts.host import LoopHost


class RankDecisions:
    """All ranks must make the same calls, in the same order."""

    def __init__(self, host: LoopHost, steps: Steps) -> None:
        self._host, self._steps = host, steps
        self._count = itertools.count(2)  # `begin_at` has the key with 1

    def on_all(self, work: Callable[[], int]) -> int:
        """Return on each rank the number that `work` returns on rank 0; 0 once the node has detached."""
        if self._host.rank.count == 1:
            return 0 if self._steps.detached else work()
        return self.relay(work) or 0

    def relay(self, work: Callable[[], int], kind: Kind = Kind.NO_OP) -> int | None:
        """Like `on_all`, but return None once the node has detached. kind: that of the message."""
        key = self._steps.passes.trained, -next(self._count)  # no batch has a negative number
        relayed = self._host.source.relay(key, lambda: Batch(kind, (), work()))
        return None if relayed is None else relayed.reached
