"""Drive a plain loop over the epochs of a loader, whose target comes from an option."""

from __future__ import annotations

from adpsgd_node.source.loops import Epochs, epochs_of_loop
from adpsgd_node.trainer.drivers.base import BaseDriver


class EpochDriver(BaseDriver):
    """The driver that each loop has at first. It infers where a script has resumed from a checkpoint of its own."""

    def first_epoch(self, size: int, shown: int, *, jumps: bool) -> tuple[int, bool]:
        """Return the epoch at which the loop begins, and whether the script has resumed by itself.

        The first of these that is known decides: the epochs of an earlier loop over the model, the position of a
        scheduler if it can be an epoch, the argument of `set_epoch`, and the variable of the script's loop. Without any
        of them, a script that has resumed is taken to be in the run's epoch, and any other script in epoch 0.
        """
        loop = self.loop
        scheduled, epochs = loop.rates.resumed_at(), Epochs()
        resumed = bool(scheduled or loop.restored.by_script)
        if not loop.passes.earlier_epochs:
            epochs = epochs_of_loop(scheduled, resumed=resumed)
            self.begin_at(epochs.done * size, epochs.left * size)
        run = loop.run().progress // size
        if loop.passes.earlier_epochs:
            first, resumed = loop.passes.earlier_epochs, False
        elif 0 < scheduled <= run + 1:
            first = scheduled
        elif shown > 1 or (shown and resumed):  # a new loop may count from 1
            first = shown
        elif 0 < epochs.done <= run + 1 and not scheduled:
            first = epochs.done
        else:
            first, self.start_is_open = run if resumed else 0, scheduled > 0
            if run and resumed and not scheduled and not jumps:
                loop.check.warn(
                    "the script has resumed from a checkpoint of its own, but does not show at which epoch, so it is "
                    f"taken to be in the run's epoch {run}: restore its scheduler, too, or call "
                    "set_epoch(epoch) before each pass, on a DistributedSampler or on the result of node.loader(loader)"
                )
        return first, resumed

    def settle_start(self) -> None:
        """Derive the epoch at which the script has resumed from its scheduler's count of steps."""
        steps, passes = self.loop.steps, self.loop.passes
        # The first step has shown how often the script calls its scheduler, so the position at which the script has
        # restored that scheduler can be converted to an epoch. But a first step of one batch may be a short one.
        if steps.tried >= (1 if passes.step_batches > 1 else 2) and passes.shape is not None:
            epoch = round(self.loop.rates.resumed_at_step() / steps.steps_at(passes.shape.size))
            passes.start_at(min(passes.first_epoch, epoch), resumed=True)
            self.start_is_open = False

    def resume_at_step(self, step: int) -> int:
        """Move the run to the step at which the script has resumed; return how many steps that leaves untrained.

        A new run begins at that step. After a restart, the model is that of the node's checkpoint instead, which may be
        older than the script's. Other nodes then train the steps in between, but a single node can only count them.
        """
        loop = self.loop
        self.begin_at(samples := loop.steps.samples_at(step))
        missing = samples - loop.steps.of_others(loop.run())
        if missing <= 0 or loop.rank.index or loop.progress().nodes > 1 or not loop.stops_alone:
            return 0
        loop.host.count(missing)
        return loop.steps.steps_at(missing)
