"""What all ranks of a node have in common: they act on the same records, and divide the node's samples."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable

from adpsgd_node.core.loop.passes import Batch
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.model_buffer.header import Command
from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.trainer.algorithms.step_strategy import StepStrategy
from adpsgd_node.trainer.data.drawing import Decide
from adpsgd_node.trainer.data.run_seed import RunSeed
from adpsgd_node.trainer.ranks.link import CHECK_S, WAIT_LIMIT_S, late_error
from adpsgd_node.trainer.ranks.rank import Rank
from adpsgd_node.trainer.ranks.step_record import new_view

FIRST_PAUSE_S = 20e-6
"""First pause between two looks at the shared memory; each further pause is twice as long."""
LONGEST_PAUSE_S = 2.5e-4


class Group(StepStrategy):
    """The ranks of a node, as one of them sees them. `lead` has that of rank 0, `follow` that of the others."""

    def __init__(self, rank: Rank, memory: RankMemory, check: Callable[[], None]) -> None:
        """check: raises if this rank waits for something that cannot come any more."""
        self.rank = rank
        self.view = new_view()
        """The run's state for the script, as of the last record."""
        self.run_seed: RunSeed | None = None
        """On ranks other than 0: reads the seed of the data's order from the model buffer of rank 0; set by `follow`."""
        self.leave_if_told: Callable[[], None] = lambda: None
        """Raises `SystemExit` if the last record says that this node leaves the run; set by the node object."""
        self.sharded = False
        """Whether each rank has only a part of the model."""
        self.save_state: Callable[[Callable[[], bool]], int] = lambda _: 0
        """`StateSaver.save_together` of rank 0; set by the node object."""
        self.samples: Callable[[], int] = lambda: 0
        """Returns the node's samples in the step under way; set by the node object."""
        self._memory = memory
        self._check = check
        self._calls = (0, 0)
        """The node's step, and the calls of `hear_of_leaving` since that step."""

    def hear_of_leaving(self) -> None:
        """Update the view if the node leaves during long work between two steps. Never waits.

        Rank 0 gives notice one call ahead, so that all ranks leave at the same call, and none is left alone in a
        collective. No rank can be past that call yet if a collective lies before it, as that needs rank 0.
        """
        step, calls = self._calls
        self._calls = self.view.step, 1 + calls * (step == self.view.step)
        notice = self._memory.notice
        if notice[0] and self._calls >= tuple(notice[1:3].tolist()):
            self.view.leaving, self.view.exit_code, self.view.command = 1, int(notice[3]), Command.STOP

    @abstractmethod
    def relay(self, key: tuple[int, int], decide: Decide) -> Batch | None:
        """Return the batch that rank 0 draws by `decide`. key: the numbers of its pass and of the batch."""

    def _wait(self, holds: Callable[[], bool], what: str) -> None:
        """Wait until `holds()` is true. Raises `TrainerError` after `WAIT_LIMIT_S`.

        what: what this rank then has waited for another one to do.
        """
        pause_s, began = FIRST_PAUSE_S, time.monotonic()
        check_at = began + CHECK_S
        while not holds():
            time.sleep(pause_s)  # shared memory wakes nobody
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            if (now := time.monotonic()) >= check_at:
                try:
                    self._check()
                except AdpsgdError:
                    if holds():  # the last that came
                        return
                    raise
                check_at = now + CHECK_S
                if now - began > WAIT_LIMIT_S:
                    raise late_error(what, WAIT_LIMIT_S)
