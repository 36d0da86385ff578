"""Check each optimizer step against what the run expects, and tell the user what the run cannot follow.

| question                                    | if the answer is no                                                    |
|---------------------------------------------|------------------------------------------------------------------------|
| is it the run's optimizer?                  | `model/guard.py` stops the script; `auto/trainings` begins a new one   |
| is its batch one that the run has assigned? | a warning; a script under `--auto` stops if the batch is from another  |
|                                             | loader                                                                 |
| has the run yet to train its epoch?         | the step changes nothing, and a line says so. A loop that ends in      |
|                                             | such a skipped epoch stops the script                                  |
| does it have the run's learning rate?       | `rate/rates.py` moves the scheduler, or warns                          |
| does it come before the run's end?          | a step on the loader changes nothing; a warning if many follow         |

Each warning is shown once.

A script that calls `join` makes only a part of the run's steps, and its *pass*, one iteration over its loader, has
fewer batches than `len(loader)`. Some habits then give wrong results. The node finds these habits in the source
(`source/lengths.py`, `source/loops.py`), and warns.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

from adpsgd_node.core.loop.passes import Batch, Pass, Run
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.source.lengths import EpochLength, epoch_by_length, mean_over_epoch
from adpsgd_node.source.loops import Limit, limits_of_steps
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.reporting.skipped_epochs import SKIP_LINES, SkippedEpochs
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged, reworded
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.wire.script_warning import ScriptWarning

STRAY_STEPS = 10
"""Steps in a row beyond the run's target, or on batches from elsewhere than the loader, that cause a warning."""
BEHIND_EPOCHS = 4
"""Epochs that a node may skip after it has begun to train, before a warning says that it does not keep up."""
COUNTER_STEPS = 3
"""Steps of a pass after which the script's counter of steps can be told apart from its counter of epochs."""
OVERSHOOT, OVERSHOOT_BATCHES = 0.2, 12
"""How far the nodes may train beyond a script's last epoch.

The limit is the larger of `OVERSHOOT`, a fraction of an epoch, and `OVERSHOOT_BATCHES`, a number of batches.
"""


class StepCheck:
    """Checks the steps and passes of one script's loop."""

    def __init__(
        self,
        steps: Steps,
        run: Callable[[], Run],
        nodes: Callable[[], int],
        driver: LoopDriver,
        header: Header,
        has_past: Callable[[], bool],
    ) -> None:
        """Check the loop whose steps `steps` counts.

        run: returns how far the run is.
        nodes: returns the number of nodes that train.
        has_past: returns whether an earlier start has left data or files.
        """
        self._has_past = has_past
        self.driver, self.restart = driver, SkippedEpochs()
        self.epoch_before_restart = 0
        """The epoch of the script's last step before a restart, as the node's checkpoint has kept it; else 0."""
        self.has_all_iterations = False
        """Whether the script makes the steps of other nodes, too, so that its counts and lengths are right."""
        self.reader = 0
        """The thread that has taken a batch from the loader since the last step; 0 if none has."""
        self._steps, self._passes, self._run, self._nodes = steps, steps.passes, run, nodes
        self._header = header
        self._header.makes_all_steps = 0  # an earlier script may have set it
        self._other_data: int | None = None
        """Samples in other data over which a pass has begun since the last step on the training data; else None."""
        self._stray_steps = self._behind = 0
        self._has_read_epoch = self._has_read_limit = False
        self._possible_limits: list[Limit] = []
        """The limits that were found at the last step. A limit counts once two steps have shown it."""
        self._limit: Limit | None = None
        """Where the script limits its own count of steps; None if no limit was found, or once it has been checked."""
        self._topics: set[str] = set()
        """The topics of the warnings so far, as a check may fail at each step."""

    def warn(self, message: str, *, options: Sequence[str] = ()) -> None:
        """Show a warning in words that fit the script, unless it differs from an earlier one only in its numbers.

        options: as for `warning.warn`.
        """
        if (topic := ScriptWarning(message, tuple(options)).topic) not in self._topics:
            self._topics.add(topic)
            warn(reworded(message), options=options)

    @property
    def has_fixed_epochs(self) -> bool:
        """Whether the user knows that the script's epochs have a fixed length. No option helps, so none is advised."""
        return self._steps.has_fixed_epochs

    def note_all_steps(self) -> None:
        """Note that the script's loop does not get shorter by the steps of other nodes, so no speed-up is claimed."""
        self._header.makes_all_steps = 1

    def check_fixed_epochs(self) -> bool:
        """Warn if the running loops take `len(loader)` batches as an epoch, and return whether they do."""
        this = self._passes.current
        if self.has_fixed_epochs or this is None:
            return self.has_fixed_epochs
        if this.shape is not None and (found := epoch_by_length(_length_of(this))):
            self._steps.has_fixed_epochs = True
            self.note_all_steps()
            self.warn(
                f"the script takes len(loader) batches as an epoch ({found}), however many of them other nodes train. "
                "So each node makes all steps, and no time is saved. To share the steps, train in a loop with "
                "`for batch in loader:`, or leave out `join` and start the script with --auto"
            )
        return self.has_fixed_epochs

    def other_pass(self, samples: int) -> None:
        """Note that the script begins a pass, with gradients enabled, over data that the run does not share."""
        self._other_data = samples

    def before_step(self, batches: list[Batch] | None, pause_s: float) -> None:
        """Check a step that begins. Raises `ConfigError` if a script under `--auto` trains on a second loader.

        batches: the batches of the step; None if they are not from a training pass.
        pause_s: the script's usual time between two passes; 0 if it is not known.
        """
        this = self._passes.current
        if batches is None and self._other_data is not None and this is not None:
            message = (
                f"the script trains on several loaders in turn, one of {self._passes.epoch_samples} samples and one of "
                f"{self._other_data or 'an unknown number'}, but the nodes can share the epochs of only one loader. "
                "Combine the data in one loader: `DataLoader(torch.utils.data.ConcatDataset([first, second]), ...)`"
            )
            if is_unchanged():
                raise ConfigError(message)
            self.warn(message)
        elif batches:
            self._other_data = None
        reader, self.reader = self.reader, 0
        if reader and reader != threading.get_ident():
            self.warn(
                "another thread reads the training loader, so the node cannot tell which batches each step has, and "
                "the schedule of the learning rate may be wrong. Iterate over the DataLoader itself, with num_workers "
                "to load ahead, or wait for each batch in `get()` of a queue.Queue"
            )
        if this is not None and not this.stepped and not self.driver.by_framework and self._steps.skipping(self._run()):
            self._check_skipped(this, pause_s)

    def after_step(self, batches: list[Batch] | None) -> None:
        """Warn of steps after the run's end, of batches that are not from the loader, and of a limit on steps.

        batches: the batches of the step that has ended; None if they are not from a training pass.
        """
        if batches is not None and not self._steps.no_op and self._has_read_limit and self._limit is None:
            self._stray_steps = 0
            return
        run, passes = self._run(), self._passes
        beyond = 0 < run.target <= run.progress and run.ended
        if batches is not None:
            self._stray_steps = 0
            beyond = beyond and self._steps.no_op and passes.epoch > passes.epochs_at(run.target)
            # A loop that counts its steps may need a few more of them to reach its end.
            if beyond and not (self.driver.asks_to_stop or (self.driver.has_counter and passes.shape is None)):
                self._warn_of_steps_after_end(run, "change nothing")
            elif not run.ended:
                self._check_own_limit(run)
            return
        self._stray_steps += not self._steps.detached and (beyond or bool(passes.sizes))
        if self._stray_steps >= STRAY_STEPS and beyond:
            self._warn_of_steps_after_end(run, "train this node alone")
        elif self._stray_steps >= STRAY_STEPS:
            if not self.driver.has_counter:
                self.note_all_steps()
            self.warn(
                "the script trains on batches that are from no pass over its training loader, or that were read under "
                "torch.no_grad(), so they are neither divided among the nodes nor counted: write "
                "loader = node.loader(loader) for the loader that is trained on"
            )

    def pass_ended(self, this: Pass) -> None:
        """Warn if the script relies on `len(loader)` for a pass that was shorter, because the nodes share the epoch.

        The source is read only once, after the first such pass.
        """
        shape = this.shape
        if self.has_all_iterations or self._has_read_epoch or self.driver.by_framework or shape is None:
            return
        if this.no_op or this.taken >= shape.length or self._nodes() < 2:
            return
        self._has_read_epoch = True
        short = f"this node's pass had {this.taken} batches, not len(loader) = {shape.length}, as the nodes share it"
        if not self.check_fixed_epochs() and (found := mean_over_epoch(_length_of(this))):
            self.warn(
                f"a mean over an epoch is too small ({found}): {short}. Divide by the batches "
                "or samples that the loop has counted"
            )

    def loop_ended(self) -> None:
        """Check the end of the script's loop. Raises `ConfigError` if it has ended among the epochs that it skips."""
        run, this = self._run(), self._passes.current
        if this is None or this.shape is None or run.ended or self.driver.has_counter:
            return
        if self.driver.is_where_scripts_left():
            return
        # A late node's first steps in an epoch that it trains may change nothing, too, and so show the same model.
        if this.no_op or (self._steps.no_op and not self._steps.made):
            trained = run.progress // this.shape.size
            message = (
                f"the script has ended its loop in epoch {this.epoch}, which the run had trained already: the run has "
                f"trained {trained} epochs, and stays open. The usual cause is early stopping, which sees the same "
                f"model after each epoch that is skipped. {SKIP_LINES}. If the script resumes at an epoch of its own, "
                "let it restore its scheduler, or call set_epoch(epoch) on a DistributedSampler"
            )
            if self._has_further_epoch(this, run):  # else the loop is simply over
                raise ConfigError(message)
            if run.target >= (this.epoch + 2) * this.shape.size:  # the loop may be shorter than the run, or not
                self.warn(
                    f"the script has ended its loop in epoch {this.epoch}, which the run had trained already, so the "
                    f"run stays open. If the script has only {this.epoch + 1} epochs, give it more; if it has stopped "
                    "early, put that check under `if not adpsgd_node.epoch_is_skipped():`"
                )
        elif (
            not (this.exhausted or run.target or self.driver.asks_to_stop or self.has_all_iterations)
            and self._nodes() > 1
            and not self.has_fixed_epochs
        ):
            self.note_all_steps()
            self.warn(
                "the script has left its loop in the middle of an epoch. If it ends after N steps by its own count, "
                "each node has made up to N steps: give all nodes --steps N, so that they make N steps together"
            )

    def _has_further_epoch(self, this: Pass, run: Run) -> bool:
        """Return whether the script is known to have an epoch after that of the pass `this`.

        It has one if its loop shows that, or if the run, or this script before a restart, has trained in a later epoch.
        """
        shape = this.shape
        assert shape is not None, "a stream has no epochs to skip"
        beyond = run.progress - (this.epoch + 1) * shape.size
        if beyond >= shape.size or self.epoch_before_restart > this.epoch or self.driver.has_rounds_left():
            return True
        # Nodes hear of each other with a delay, so their last passes train a little beyond the end of the last epoch.
        return not self._steps.made and beyond > max(OVERSHOOT * shape.size, OVERSHOOT_BATCHES * shape.batch)

    def _check_skipped(self, this: Pass, pause_s: float) -> None:
        """Tell of the epochs that the script goes through without training, at its start or because it falls behind."""
        assert this.shape is not None, "a stream has no epochs to skip"
        last = self._run().progress // this.shape.size - 1
        if not self._steps.made:
            self.restart.replays(range(this.epoch, last + 1), pause_s, has_past=self._has_past())
        elif not self.has_all_iterations:  # else the epoch is dry, as any step is that other nodes have trained
            self._behind += 1
            if self._behind == BEHIND_EPOCHS:
                self.warn(
                    f"this node is behind, and has skipped {BEHIND_EPOCHS} epochs: the other nodes train a whole epoch "
                    "while its script validates or saves. To let it train more, validate less often on this machine"
                )

    def _check_own_limit(self, run: Run) -> None:
        """Warn of a script that ends by its own count of steps, unless the run ends at the same step."""
        steps, this = self._steps, self._passes.current
        if self.has_all_iterations:
            self._has_read_limit = True
            return
        if self.driver.asks_to_stop or self.driver.by_framework or this is None or this.no_op or steps.detached:
            return
        if not self._has_read_limit and this.counted >= COUNTER_STEPS * self._passes.step_batches:
            # A restarted script's epoch may equal its steps by chance, but not at two steps.
            earlier, self._possible_limits = self._possible_limits, list(limits_of_steps(steps.tried))
            self._limit = next((one for one in self._possible_limits if one in earlier), None)
            self._has_read_limit = bool(earlier) or not self._possible_limits
        if (limit := self._limit) is None or self._nodes() < 2:
            return
        self._limit, samples = None, steps.samples_at(limit.number)
        if this.shape is not None and limit.number == this.shape.length:
            return  # the limit is that of one epoch, which `pass_ended` checks
        # Without a target, a limit of whole epochs is usually the end of a loop over as many epochs.
        if samples < 0.95 * run.target if run.target else this.shape is None or samples % this.shape.size:
            self.note_all_steps()
            self.warn(
                f"the script ends after {limit.number} steps by its own count ({limit.place}). Each "
                "node counts only its own steps, so the nodes train longer than one machine",
                options=("--steps", str(limit.number)),
            )

    def _warn_of_steps_after_end(self, run: Run, effect: str) -> None:
        if self.has_fixed_epochs:
            advice = "start the nodes without a target"
        elif is_unchanged():
            advice = "start the nodes with as many --epochs or --steps as the script makes"
        else:
            advice = "raise --epochs, write `for step in node.steps(N)`, or leave the loop at node.should_stop"
        self.warn(
            f"the run has reached its target of {run.target} samples, but the script makes further steps, which "
            f"{effect}: {advice}"
        )


def _length_of(this: Pass) -> EpochLength:
    assert this.shape is not None, "a stream has no length"
    return EpochLength(data=this.form.data, numbers=(this.shape.length, length_of(this.form.data) or this.shape.size))
