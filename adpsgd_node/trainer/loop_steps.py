"""Count each step of a script for the run, decide whether it is a no-op step, and have it checked.

With several optimizers, a step is one step of each. Inside a block of short steps (`iteration_scheduler.py`), the
checks wait for the block's last step.
"""

from __future__ import annotations

import time

from adpsgd_node.trainer.checkpoint.optimizer_state import last_step_of
from adpsgd_node.trainer.data.chosen_batches import ChosenBatches
from adpsgd_node.trainer.data.prefetching import note_training
from adpsgd_node.trainer.data.stray_batches import StrayBatches
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.randomness import own_seed, seed_all, set_random_states
from adpsgd_node.trainer.random_numbers.seeds import seed_of
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged


class LoopSteps:
    """The steps of one loop. `Step` calls `begin`, `end` and `stepped` for each."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._steps = loop, loop.steps
        self._no_ops, self._epoch_ends = loop.no_ops, loop.epoch_ends
        last_step = last_step_of(loop.training.optimizers[0])
        loop.check.epoch_before_restart = last_step.epoch if last_step else 0
        self._pause_s = last_step.pause_s if last_step else 0.0
        """The latest time between two training passes, which is about what skipping an epoch takes."""
        self._summary_step = 0
        self._first_batches: ChosenBatches | None = None
        """Digests the first batches of a script that chooses its batches itself, so that nodes can compare them."""
        self._stray_batches: StrayBatches | None = None
        """The same for an unchanged script with a loader, from its first step without a new batch of a pass."""
        loop.on_iteration = self._begin_iteration

    def close(self) -> None:
        """Call it after `Loop.close`. If the model is final, new hooks make further steps on the loader no-op steps."""
        if self._first_batches is not None:
            self._first_batches.close()
        if self._stray_batches is not None:
            self._stray_batches.close()
        if self._loop.data.is_finished:
            optimizers, counted = self._loop.training.optimizers, self._loop.training.counted_index
            self._loop.late_hooks = StepHooks(
                optimizers, lambda: None, self.end, begin=self.begin, counted_index=counted
            )

    @property
    def _is_between_real_steps(self) -> bool:
        """False while a node catches up with the run, and after its end. `UnsharedTime` has the dry steps there."""
        return self._steps.made > 0 and not self._steps.detached

    def _begin_iteration(self, is_dry: bool) -> None:
        # A validation may follow a look at the training data, and several ranks cannot get its model a second time.
        uses = self._epoch_ends.uses
        if uses is not None and uses.is_in_pause and not (is_dry or ITERATIONS.only_looks):
            uses.end_pause()
        cost = self._loop.data.dry_cost
        if is_dry and self._is_between_real_steps and not self._loop.rank.index and cost is not None:
            cost.begin(in_block=ITERATIONS.in_block)
        elif cost is not None:
            cost.end()

    def begin(self) -> bool:
        """Prepare for a step, before its first optimizer; return whether it is a no-op step."""
        loop, steps, passes, no_ops = self._loop, self._steps, self._steps.passes, self._no_ops
        if passes.only_collects:
            loop.driver.step_follows_collecting()
        if (uses := self._epoch_ends.uses) is not None and uses.is_in_pause:
            uses.end_pause()
        has_validated = ITERATIONS.evaluations != loop.validations.calls and self._note_evaluations()
        if loop.has_all_iterations and ITERATIONS.step_is_dry:
            self._begin_dry_step(has_validated=has_validated)
            no_ops.hold_weights()
            return True
        if ITERATIONS.is_dry and loop.data.dry_cost is not None:  # the last micro-batch of a divided step
            loop.data.dry_cost.end()
        if steps.detached:
            steps.begin(no_op=no_ops.is_due)
            if loop.memory.is_watching:
                loop.memory.before_step(trains=not steps.no_op, skips=steps.no_op)
            if loop.has_all_iterations and steps.no_op:
                no_ops.hold_weights()
            else:
                no_ops.weights.forget()
            return steps.no_op
        if not steps.made:
            note_training()  # another thread may have called `join`
            loop.rates.begin(replays=False)
        steps.begin(no_op=no_ops.is_due or (not steps.made and no_ops.rate_is_unproven()))
        if steps.no_op or loop.memory.is_watching:
            loop.memory.before_step(trains=not steps.no_op, skips=steps.no_op and (loop.skipping or loop.run().ended))
        if loop.has_all_iterations and steps.no_op:
            no_ops.hold_weights()
        elif no_ops.weights.are_held:
            no_ops.weights.release()
        if not steps.no_op:
            no_ops.in_a_row = 0
        if loop.driver.start_is_open:
            loop.driver.settle_start()
        if first_of_pass := passes.current is not None and not passes.current.stepped:
            self._pause_s = time.monotonic() - loop.data.pass_ended_at if loop.data.pass_ended_at else self._pause_s
            self._epoch_ends.announce()
        elif ITERATIONS.in_block and steps.batches and not loop.rates.has_plateau:
            return steps.no_op
        loop.check.before_step(steps.batches, self._pause_s)
        if loop.has_all_iterations:
            loop.rates.before_own_step(first_of_pass=first_of_pass, skipping=steps.no_op and loop.skipping)
        else:
            loop.rates.before_step(first_of_pass=first_of_pass)
        return steps.no_op

    def _note_evaluations(self) -> bool:
        """Return whether the script has validated since its last step, and if so store its data."""
        loop, steps = self._loop, self._steps
        has_validated = loop.validations.note(ITERATIONS.evaluations, step=steps.tried + steps.dry)
        if has_validated and not loop.driver.by_framework:
            loop.remember()
        return has_validated

    def _begin_dry_step(self, *, has_validated: bool) -> None:
        loop, steps = self._loop, self._steps
        steps.begin_dry()
        self._no_ops.catches_up = not steps.made or self._no_ops.has_fallen_behind
        if loop.memory.is_watching or self._no_ops.catches_up:
            loop.memory.before_dry_step(skips=loop.skipping or loop.run().ended, has_validated=has_validated)
        if (loop.rates.has_plateau or not steps.made) and not steps.detached:
            loop.rates.before_own_step(first_of_pass=False, skipping=loop.skipping)

    def end(self) -> int:
        """Count the step that has ended, and return the samples that it adds to the run."""
        loop, steps, no_ops = self._loop, self._steps, self._no_ops
        if loop.restore_final_tensors is not None:
            loop.restore_final_tensors()
        if steps.is_dry:
            if no_ops.is_due:  # the step was to be computed, but has had no batch of its own
                no_ops.is_due = False
                no_ops.buffers.forget()
            if not self._is_between_real_steps:
                loop.unshared_time.no_op_step()
            loop.driver.after_step()
            return 0
        is_first = not steps.tried
        samples, batches, this = steps.end(), steps.passes.last_step, steps.passes.current
        if no_ops.buffers.are_kept or (this is not None and this.taken > this.counted):
            no_ops.settle_buffers(undo=steps.no_op)
        is_checked = not (ITERATIONS.in_block and batches)
        if is_checked and (batches is not None or not no_ops.is_due):
            loop.check.after_step(batches)
        no_ops.catches_up &= no_ops.is_due  # what follows a no-op step belongs to the same iteration
        no_ops.is_due = False
        if steps.no_op:
            loop.unshared_time.no_op_step()
        if steps.detached:
            loop.driver.after_step()
            return 0
        if is_first:
            self._after_first_step(from_pass=batches is not None)
        elif self._first_batches is not None:
            self._first_batches.after_step()
        elif not batches or self._stray_batches is not None:
            self._compare_stray_batches(has_new_batch=bool(batches))
        if not loop.rank.index and (is_first or loop.own_batch.counts_rows):
            loop.own_batch.after_step(is_first=is_first)
        if is_checked:
            loop.compare_batch()
        loop.rates.after_step(self._pause_s)
        loop.host.header.samples_taken += steps.from_loader
        loop.driver.after_step()
        return samples

    def stepped(self) -> None:
        """Do the work that needs the run's progress to include the last step. Called after no-op steps, too."""
        loop = self._loop
        if loop.data.position is not None and not self._steps.no_op:
            loop.data.position.update(stepped=True)
        if loop.listener is not None:
            loop.listener.step_ended(self._steps)
        if loop.driver.target_is_open:
            loop.driver.update_target()
        if loop.summarize is not None and self._steps.tried >= self._summary_step:
            self._summary_step = self._steps.tried + loop.summarize(False)
        # A wrapper that reads ahead has ended the pass before this step.
        this = self._steps.passes.current
        if self._epoch_ends.is_awaited and this is not None and this.exhausted and self._epoch_ends.uses is None:
            self._epoch_ends.agree(this)

    def _after_first_step(self, *, from_pass: bool) -> None:
        """Give the script random numbers of its own, and check how it reads and counts its batches.

        The generators are seeded only after the first step, because by then the script has created everything that must
        be equal on all nodes.

        from_pass: whether the batches of the step came from a pass that the nodes share.
        """
        loop = self._loop
        if (saved := loop.restored.random) is not None:
            set_random_states(saved)
        # A state from within a dry iteration would repeat the draws of the last real one.
        if saved is None or loop.rank.index or (loop.has_all_iterations and loop.nodes() > 1):
            seed_all(own_seed(loop.new_seed(), loop.host.header.step))
        if not from_pass and (loop.data.position is None or is_unchanged()):
            seed = seed_of(loop.host.seed, loop.progress().samples)
            self._first_batches = ChosenBatches(
                loop.training.model, loop.host.header, loop.rank.index, seed, by_framework=loop.driver.by_framework
            )
        counted = from_pass or loop.training.batch_size_given or self._steps.set_by_script is not None
        counted = counted or loop.driver.counts_steps or loop.host.target_steps > 0 or self._steps.batch_size > 0
        if not counted and loop.run().target:
            loop.check.warn(
                "adpsgd-node does not know the batch size, so each step counts as only one sample, and the run trains "
                "much longer than --samples or --epochs say: write loader = node.loader(loader), or pass "
                "join(..., batch_size=...)"
            )

    def _compare_stray_batches(self, *, has_new_batch: bool) -> None:
        """Raise `ConfigError` if an unchanged script trains outside its passes, on the batches of another node."""
        loop = self._loop
        if self._stray_batches is None and is_unchanged() and not loop.rank.index:
            by_framework = loop.driver.by_framework
            self._stray_batches = StrayBatches(loop.training.model, loop.host.header, by_framework=by_framework)
        if self._stray_batches is not None:
            self._stray_batches.after_step(has_new_batch=has_new_batch, no_op=self._steps.no_op)
