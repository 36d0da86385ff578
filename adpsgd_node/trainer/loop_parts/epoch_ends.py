"""Request an agreement on one model at the end of each epoch, where a script usually validates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from adpsgd_node.core.loop.passes import Pass, Passes
from adpsgd_node.trainer.agreement.agreements import Agreements
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.loop_parts.host import LoopHost
from adpsgd_node.trainer.loop_parts.no_op_steps import NoOpSteps
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.training import Training


class UseWatcher(Protocol):
    """What `ModelUses` hears of a loop that makes all its iterations."""

    is_in_pause: bool
    """Whether the script has used its model since its last step."""
    has_common_buffers: bool
    """Whether the final model has one node's values in the buffers that nodes do not average."""

    def ahead_of_use(self) -> None:
        """Note the end of an epoch, after which the script may use its model. All ranks call this."""

    def end_pause(self) -> None:
        """Give the script its own weights back, as it trains on."""

    def has_unseen(self) -> bool: ...

    def close(self) -> None: ...


@dataclass(kw_only=True, eq=False)
class EpochEnds:
    """Tells the `Agreements` of one script where its passes begin and end."""

    host: LoopHost
    training: Training
    passes: Passes
    agreement: Agreements
    no_ops: NoOpSteps
    driver: LoopDriver
    uses: UseWatcher | None = None
    """None if the nodes agree only after each pass, or never."""
    is_awaited: bool = False
    """Whether an agreement may follow the training pass."""

    def may_finish(self) -> bool:
        """Return whether the run has ended, and the script has validated all that the other scripts have kept."""
        return self.host.source.run().ended and (
            self.uses is None or bool(self.host.view.leaving) or not self.uses.has_unseen()
        )

    def announce(self) -> None:
        """Announce that this node will join the agreement at the end of its pass, if that pass is part of an epoch."""
        this = self.passes.current
        assert this is not None, "its first step begins"
        has_epochs = this.shape is not None and not (
            this.shape.endless or self.passes.jumps or self.driver.counts_steps
        )
        self.is_awaited = self.agreement.is_on and has_epochs
        if self.is_awaited and self.uses is None:
            is_skipped = this.after_end or self.passes.is_skipped(this, self.host.source.run())
            self.agreement.pass_began((this.epoch + 1) * self.passes.epoch_samples, trains=not is_skipped)

    def agree(self, this: Pass) -> None:
        """Agree on the model of a pass that has ended, once its last step is made."""
        if this.pending or not self.is_awaited:
            return
        self.is_awaited = False
        # Under `--auto`, the final averaging follows the last pass, unless the last evaluation may choose the model.
        finishes = self.driver.last_pass_has_ended and is_unchanged() and not self.host.keeps_best()
        if self.uses is not None:
            if not finishes:
                self.uses.ahead_of_use()
        elif finishes or this.no_op or self.driver.counts_steps or bool(self.host.view.leaving):
            self.agreement.skip_pass()
        else:
            epochs = self.passes.epochs_at(self.host.source.run().target)
            with self.no_ops.replacing_weights(self.driver):
                self.agreement.pass_ended(
                    (this.epoch + 1) * self.passes.epoch_samples,
                    max(0, epochs - this.epoch - 1) if epochs else None,
                    has_slow_weights=self.training.copies.on_delta is not None,
                )

    def close(self) -> None:
        self.agreement.close()
        if self.uses is not None:
            self.uses.close()
        self.uses, self.is_awaited = None, False
