"""Drive a plain loop over the epochs of a loader, whose target comes from an option."""

from __future__ import annotations

from adpsgd_node.resume.files.config_files import CONFIG_FILES
from adpsgd_node.source.loops import EpochCount, Epochs, epoch_count, loops_around_pass
from adpsgd_node.trainer.drivers.base import BaseDriver
from adpsgd_node.trainer.training import Restored


class EpochDriver(BaseDriver):
    """The driver that each loop has at first. It infers where a script has resumed from a checkpoint of its own."""

    def first_epoch(self, size: int, shown: int, *, jumps: bool) -> tuple[int, bool]:
        """Return the epoch at which the loop begins, and whether the script has resumed by itself.

        The first of these that is known decides: the epochs of an earlier loop over the model, the variable of the
        script's loop if the script's earlier saves show how it counts, the position of a scheduler if it can be an
        epoch, the argument of `set_epoch`, and that variable by itself. Without any of them, a script that has resumed
        is taken to be in the epoch of its save or else in the run's, and any other script in epoch 0.
        """
        loop, place, saved = self.loop, self.loop.place, self.loop.restored.saved_epochs
        if loop.passes.earlier_epochs:
            return loop.passes.earlier_epochs, False
        scheduled, epochs = loop.rates.resumed_at(), Epochs()
        whole = loop.restored.loop_epochs or loop.passes.epochs_at(loop.run().target)
        around_pass = loops_around_pass() if place.around_pass is None else place.around_pass
        count = place.first_round = epoch_count(around_pass, whole or loop.host.target_epochs)
        if count is not None and (known := _epoch_by_saves(count, loop.restored)) is not None:
            place.resumed_epoch = known * self.begin_at(known * size)
            return known, True
        # A notebook's cell that runs again has a trained optimizer, but begins the run's whole loop again.
        if count and (count.is_at_written_start or not count.value) and 0 < count.left == whole and not scheduled:
            return 0, False
        has_loaded = loop.restored.by_script or CONFIG_FILES.may_have_read_model()
        # Some scripts step their scheduler before each pass, which puts it one ahead of the completed epochs.
        if count is not None and scheduled:
            is_from_one = count.from_one or (count.value == 1 and (count.is_at_written_start or not has_loaded))
            scheduled -= scheduled == count.value + 1 - is_from_one
        resumed = bool(scheduled or loop.restored.by_script)
        if count is not None and (resumed or has_loaded):
            epochs = count.epochs(scheduled, resumed=resumed)
        # The loop may count from 1 without showing it, so only a lead of more than one epoch is certain.
        is_in_run = self.begin_at(epochs.done * size, epochs.left * size, doubt=size)
        run = loop.run().progress // size
        if is_in_run and epochs.done > run + 1:
            first = place.resumed_epoch = epochs.done
        elif saved and resumed and count is None:
            first = min(saved, shown or saved, scheduled or saved)
            place.resumed_epoch = first * self.begin_at(first * size)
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

        A new run begins at that step, and so does one that has taken the script's checkpoint. Otherwise the run may be
        a little behind. Other nodes then train the steps in between, but a single node can only count them.
        """
        loop = self.loop
        if self.begin_at(samples := loop.steps.samples_at(step)) and loop.restored.is_at_save:
            return 0  # the run only seems behind, by the steps that the daemon has yet to count
        missing = samples - loop.steps.of_others(loop.run())
        if missing <= 0 or loop.rank.index or loop.progress().nodes > 1 or not loop.stops_alone:
            return 0
        loop.host.count(missing)
        return loop.steps.steps_at(missing)


def _epoch_by_saves(count: EpochCount, restored: Restored) -> int | None:
    """Return the run's epoch at which a loop has resumed, by the script's earlier saves; None if not known."""
    saved = restored.saved_epochs
    if saved and count.left and saved + count.left == restored.loop_epochs:  # as with `range(epochs - done)`
        return saved
    if restored.loop_start is None or count.is_at_written_start:
        return None
    epoch = count.value - restored.loop_start
    if epoch <= 0:
        return 0 if saved == 0 else None
    # A script may repeat the epoch of its save. A loop that is further behind is that of a later stage.
    return saved if saved is not None and epoch < saved - 1 else epoch
