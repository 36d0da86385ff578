"""Interface between the step loop and an algorithm: what a step waits for, and what follows it.

`step_strategy_of` chooses the implementation: `StepStrategy` itself (AD-PSGD, which waits for nothing), `d_psgd`,
`a_psgd` or `allreduce`.
"""

from __future__ import annotations

from adpsgd_node.trainer.device.replica import Replica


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
