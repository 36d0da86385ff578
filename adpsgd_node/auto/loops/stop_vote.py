"""Turn the early stopping of a plain loop over epochs into a vote to end the run.

Scripts that have validated the same models vote in the same epoch, and all leave their loops there. Otherwise a script
that has voted trains on until most have. Any other way out of the loop, such as a time limit, leaves the run open.
"""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.source.patience import PatienceExit
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import log_decision


class StopVote:
    """The vote of one script."""

    def __init__(self, loop: Loop, whole_training: Callable[[], str | None]) -> None:
        """whole_training: returns the key of the loop after which the script does not train again."""
        self._loop = loop
        self._whole_training = whole_training
        self._is_on = loop.agreement.is_on

    def holds(self, file: str, line: int, cause: int) -> bool:
        """Vote if the script leaves its loop as its patience is used up; return whether it has to train on.

        cause: the part of the test that has ended the loop, if the test has several.
        """
        loop = self._loop
        if (way_out := self._way_out(file, line)) is None or loop.steps.detached or loop.is_leaving:
            return False
        if not way_out.causes[cause if len(way_out.causes) > 1 else 0] or loop.run().ended or loop.skipping:
            return False
        if loop.decide(lambda: loop.host.header.non_finite):
            return False  # a diverged model does not improve either
        has_ended = loop.vote_to_stop()
        log_decision("the script's patience is used up, so it votes to end the run", {"has_ended": has_ended})
        return not has_ended

    def stops(self, file: str, line: int) -> bool:
        """Return whether the script is to leave its loop by this test, once the votes have ended the run."""
        loop = self._loop
        if self._way_out(file, line) is None or loop.memory.is_catching_up:
            return False
        return (
            loop.rank.count > 1 or loop.epoch_ends.uses is None or not loop.epoch_ends.uses.has_unseen()
        )  # one rank alone may ask

    def loop_ended(self) -> None:
        """Record for the daemon whether votes have ended the run, so that an edit of the script continues it."""
        host = self._loop.host
        host.header.agreement.stops_early = bool(self._is_on and host.view.ended_by_votes and self._exits())

    def _exits(self) -> dict[tuple[str, int], PatienceExit]:
        return self._loop.memory.patience_exits

    def _way_out(self, file: str, line: int) -> PatienceExit | None:
        """Return the test in this line if it ends the whole training between two passes, and tests the patience."""
        loop = self._loop
        way_out = self._exits().get((file, line)) if self._is_on else None
        if way_out is None or way_out.loop != self._whole_training():
            return None
        this = loop.passes.current
        has_epochs = this is not None and this.shape is not None and not loop.driver.counts_steps
        return way_out if has_epochs and not loop.passes.in_pass else None
