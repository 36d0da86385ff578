"""Drive a plain loop over the epochs of a loader, whose target comes from an option."""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.loop.start import StartReason
from adpsgd_node.resume.files.config_files import CONFIG_FILES
from adpsgd_node.source.loops import epoch_count, loops_around_pass
from adpsgd_node.trainer.drivers.base import BaseDriver


class EpochDriver(BaseDriver):
    """The driver that each loop has at first. It infers where a script has resumed from a checkpoint of its own."""

    def start(self, shown: int, *, jumps: bool) -> None:
        loop = self.loop
        restored = loop.restored
        total_epochs = restored.loop_epochs or loop.passes.epochs_at(loop.run().target)
        if not loop.passes.earlier_epochs:
            around_pass = loops_around_pass() if loop.place.around_pass is None else loop.place.around_pass
            loop.place.first_round = epoch_count(around_pass, total_epochs or loop.host.target_epochs)
        evidence = replace(
            self._evidence(),
            total_epochs=total_epochs,
            count=loop.place.first_round,
            sampler_epoch=shown,
            may_have_loaded_weights=CONFIG_FILES.may_have_read_model(),
            saved_epochs=restored.saved_epochs,
            saved_loop_start=restored.loop_start,
            saved_loop_end=restored.loop_epochs,
        )
        start = self._start_by(evidence)
        self.start_is_open = start.reason is StartReason.SCHEDULER_STEPS
        if start.reason is StartReason.RUN and start.position and not jumps:
            loop.check.warn(
                "the script has resumed from a checkpoint of its own, but does not show at which epoch, so it is "
                f"taken to be in the run's epoch {start.position}: restore its scheduler, too, or call "
                "set_epoch(epoch) before each pass, on a DistributedSampler or on the result of node.loader(loader)"
            )

    def settle_start(self) -> None:
        """Derive the epoch at which the script has resumed from its scheduler's count of steps."""
        steps, passes = self.loop.steps, self.loop.passes
        # The first step has shown how often the script calls its scheduler, so the position at which the script has
        # restored that scheduler can be converted to an epoch. But a first step of one batch may be a short one.
        if steps.tried >= (1 if passes.step_batches > 1 else 2) and passes.shape is not None:
            epoch = round(self.loop.rates.resumed_at_step() / steps.steps_at(passes.shape.size))
            self._place_loop(replace(self.loop.place.evidence, scheduler_epoch=epoch))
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
