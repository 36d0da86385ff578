"""Act on the run for every driver: begin it at a position, give it a target, and finish the node."""

from __future__ import annotations

import functools
from dataclasses import replace

from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.start import EpochEvidence, Start, decide_start, target_is_rest
from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.drivers.own_checkpoint import Position, ask_to_begin
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.reporting.warning import log_decision

MEASURED_STEPS = 8
"""Steps after which `--steps` is converted to samples at the latest, even if no two steps in a row had the same size.
"""
REFERENCE_STEPS = 50
"""Steps for which a node that has copied its model waits for the reference batch, before it converts `--steps`."""
SMALL_LEAD = 0.02
"""Part of its position by which a script may be ahead of the run without a message, as the nodes count with a delay."""
READ_PART = 0.9
"""Part of the target that the samples of a stream must reach for its end to be the run's. News of the rest is late."""


class BaseDriver(LoopDriver):
    """What the drivers of all kinds of loop share."""

    def __init__(self, loop: Loop) -> None:
        super().__init__()
        self.loop = loop
        self.target_is_open = loop.host.target_steps > 0

    def _evidence(self) -> EpochEvidence:
        """Return the evidence for the start that each kind of loop has."""
        loop = self.loop
        return EpochEvidence(
            run_epoch=loop.run().progress // loop.epoch_samples,
            earlier_epochs=loop.passes.earlier_epochs,
            scheduler_position=loop.rates.resumed_at(),
            has_loaded_optimizer=loop.restored.by_script,
        )

    def _start_by(self, evidence: EpochEvidence) -> Start:
        """Decide the first epoch, after asking the run to move there if the script has resumed."""
        size = self.loop.epoch_samples
        if (request := decide_start(evidence).request) is not None:
            is_granted = self.begin_at(request.epoch * size, request.left * size, doubt=request.doubt * size)
            evidence = replace(evidence, is_granted=is_granted, run_epoch=self.loop.run().progress // size)
        return self._place_loop(evidence)

    def _place_loop(self, evidence: EpochEvidence) -> Start:
        """Put the loop at the epoch that follows from this evidence."""
        start = decide_start(evidence)
        log_decision(f"the loop begins at epoch {start.position}, because {start.reason.value}", evidence)
        self.loop.place.evidence = evidence
        self.loop.passes.start_at(start.position, resumed=start.has_resumed)
        return start

    def begin_at(self, samples: int, left: int = 0, *, doubt: int = 0) -> bool:
        loop = self.loop
        saved = loop.restored.saved_epochs
        size = loop.epoch_samples
        # A script that is far ahead of its own save counts training from before the run, too.
        is_beyond_save = saved is not None and 0 < (saved + 1) * size < samples - doubt
        if samples <= 0 or loop.steps.detached or is_beyond_save:
            return False
        if loop.stops_alone:
            self._ask_to_begin(samples, left)
        run = loop.run()
        counts_from_zero = target_is_rest(run.target, left, size) or 0 < run.target <= samples or not loop.stops_alone
        if saved is None and counts_from_zero:
            return False
        has_model = run.progress > loop.steps.samples
        if has_model and samples - run.progress > doubt + max(SMALL_LEAD * samples, loop.steps.samples_at(2)):
            self._report_lead(samples, run.progress)
        return True

    def _report_lead(self, samples: int, progress: int) -> None:
        """Warn that the script resumes beyond the run's model, and end it if the run would then lack that training."""
        loop = self.loop
        lead = f"the script resumes at {samples} samples, but the run's model has only {progress}"
        remedy = (
            "To train on from the script's checkpoint, stop all nodes, and start this one first, with --fresh, which "
            "deletes nothing"
        )
        if loop.stops_alone and (loop.has_donor or loop.nodes() > 1 or loop.restored.saved_epochs is not None):
            loop.check.warn(f"{lead}. This node trains the run's model, as a running node has it. {remedy}")
            return
        why = (
            "this node has not seen the script save these weights in this run, and no other folder of the run on its "
            "volume records them, or they were loaded after join()"
        )
        raise ConfigError(
            f"{lead}, and {why if loop.stops_alone else 'allreduce resumes only from the checkpoints of nodes'}. "
            f"{remedy}. To train on from the run's model, start the script without its checkpoint"
        )

    def _ask_to_begin(self, samples: int, left: int) -> None:
        loop = self.loop
        host = loop.host
        position = Position(loop.steps.steps_at(samples), samples, loop.epoch_samples, left)

        def ask() -> None:
            # An unknown checkpoint may be that of an earlier script of this node, whose steps the run has counted.
            if host.header.samples <= loop.steps.samples or loop.restored.saved_epochs is not None:
                ask_to_begin(host.header, position, functools.partial(host.count, 0))

        host.source.relay((loop.passes.trained, -1), ask)  # rank 0 asks, and shows all ranks the run's progress
        loop.rates.run_began()
        loop.place.run_began()

    def update_target(self) -> None:
        """Convert `--steps` to samples, once the usual size of a step is known.

        The run keeps the first target that it gets. A first step may be short, or long if a `GradScaler` has skipped a
        step after an overflow.
        """
        steps, count = self.loop.steps, self.loop.host.target_steps
        is_known = steps.passes.step_size_is_known or (steps.batch_size and not steps.passes.sizes)
        if is_known or steps.made >= min(count, MEASURED_STEPS):
            self.target_is_open = self._awaits_reference()
            self._set_target(steps.place(count, self.loop.run(), steps.ratio)[1], "--steps")

    def _set_target(self, samples: int, source: str, count: int = 0) -> None:
        """Send the script's target in samples to the daemon, if it has changed; 0 withdraws it.

        source: what the target comes from, for the log.
        count: the target in steps, if the samples are only an estimate from it.
        """
        host, steps = self.loop.host, self.loop.steps
        if not steps.detached and host.header.script_target != samples and not self._awaits_reference():
            host.header.script_steps = host.target_steps or count or (steps.length and steps.steps_at(samples))
            host.header.script_target = samples
            host.count(0)  # wakes the daemon
            target = f"{samples} samples" if samples else "withdrawn"
            evidence = {"epoch_samples": self.loop.epoch_samples, "steps": host.header.script_steps}
            log_decision(f"the target from {source} is {target}", evidence)

    def _awaits_reference(self) -> bool:
        """Return whether `--steps` must not be converted yet, as the run keeps the first target that it gets."""
        loop = self.loop
        is_early = loop.steps.made < min(loop.host.target_steps, REFERENCE_STEPS)
        return is_early and loop.has_donor and loop.restored.expects_reference and loop.own_batch.lacks_reference

    @property
    def last_pass_has_ended(self) -> bool:
        loop = self.loop
        if (this := loop.passes.current) is None or not this.exhausted:
            return False
        run = loop.run()
        if run.ended or this.shape is None or loop.steps.least_weight < 1:  # such a pass is less than an epoch
            return run.ended
        return 0 < run.target <= (this.epoch + 1) * this.shape.size

    def has_read_its_stream(self) -> bool:
        """Return whether the script's stream has ended, and the nodes have trained as much as one machine would.

        The run's progress may still be short of its target, as the gain has counted on extra samples.
        """
        this = self.loop.passes.current
        return this is not None and this.shape is None and this.exhausted and self._lacks_only_extra_samples()

    def _lacks_only_extra_samples(self) -> bool:
        run = self.loop.run()
        return run.extra > 0 and run.progress + run.extra >= READ_PART * run.target > 0

    def report_loop_end(self) -> None:
        memory = self.loop.memory
        if memory.outer_loop is not None and not memory.outer_loop.is_running:
            memory.loop_ended(is_last=False)

    def loop_ended(self) -> None:
        if self.has_read_its_stream() and not self.loop.run().ended:
            self.loop.host.vote_to_end()

    def finish(self, reason: FinishReason) -> bool:
        if self.loop.steps.detached:
            return False
        if self.loop.listener is not None:
            self.loop.listener.before_finish()
        self.loop.host.finish(reason)
        return True
