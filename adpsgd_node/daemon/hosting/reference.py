"""Pass the run's reference batch between this node's script and the run's state, and log how the two batches differ.

`core/reference.py` has the rule, which the script's process applies (`trainer/rate/reference.py`).
"""

from __future__ import annotations

from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.reference import ALIKE, StepSize, adjustment, batch_ratio
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.limits import MAX_COUNT

MEAN_STEPS = 64
"""Steps of a node from which its mean batch is compared, in a run without a reference."""
UNEQUAL = 1.5
"""Ratio between two nodes' mean batches that causes a warning in such a run."""

_ADVICE = (
    "The run cannot make up for that, so the raised learning rate may harm the model. Give all nodes the same number "
    "of samples in a step, with gradient accumulation if need be, or start a new run with --no-adascale"
)


class ReferenceBatch:
    """Connects one start of the script with the run's reference batch."""

    def __init__(self, run: Run, *, adaptive: bool) -> None:
        """adaptive: whether the script's optimizer divides by the size of the gradients."""
        self._run, self._adaptive = run, adaptive
        self._has_logged = False
        self._compare_at = MEAN_STEPS
        """The step at which the nodes' mean batches are compared next. It doubles, as that reads all counters."""
        self._log = EventLog("run")

    def show(self, header: Header) -> None:
        """Write the reference into the script's header."""
        state = self._run.state
        header.reference = state.reference
        header.weighs_samples = state.adascale is Mode.ON and self._run.max_extra > 0

    def follow(self, header: Header, progress: ProgressCounter) -> None:
        """Set the reference from the script if this node began the run, and show the reference to the script."""
        run, own = self._run, header.own_step_size
        # Not before the first step, in which a script may run out of memory and then try a smaller batch.
        if header.step and own != run.state.reference:
            run.propose_reference(own._replace(steps=min(own.steps, MAX_COUNT)))
        self.show(header)
        reference, has_gain = run.state.reference, run.state.adascale is Mode.ON
        if self._has_logged or not header.step:
            return
        if not 1 / ALIKE < batch_ratio(own, reference) < ALIKE:
            self._has_logged = True
            self._log.notice(
                f"this node has {own.batch} samples in a step, and the node that began the run has {reference.batch}: "
                + self._effect(own, reference, weighs=bool(header.weighs_samples))
            )
        elif has_gain and not (own.batch and reference.batch) and (sign := self._sign(own, header, progress)):
            self._has_logged = True
            self._log.warning(f"the nodes' batches seem to differ, as {sign}. {_ADVICE}")

    def _effect(self, own: StepSize, reference: StepSize, *, weighs: bool) -> str:
        """Describe what this node does about its batch."""
        if self._run.state.adascale is Mode.OFF:
            return "the learning rate stays as the script sets it, because the run does not use --adascale"
        factors = adjustment(own, reference, adaptive=self._adaptive)
        if factors.rate < 1:
            return f"this node multiplies its learning rate by {factors.rate:.3g}, so that a sample counts the same"
        if factors.weight == 1:
            return "the script has scaled its learning rate accordingly, so this node changes nothing"
        if weighs:
            return f"this node keeps its learning rate, and its samples count as little as {factors.weight:.3g} each"
        return "this node keeps its learning rate"

    def _sign(self, own: StepSize, header: Header, progress: ProgressCounter) -> str:
        """Return what suggests that the nodes' batches differ, although they are not known; empty if nothing does."""
        rows = self._run.state.reference_rows
        if own.rows and rows and own.rows != rows:
            return f"the model gets {own.rows} rows of input in a step here, but {rows} on the node that began the run"
        if header.step < self._compare_at or header.accumulation > 1:  # the mean of divided steps shows nothing
            return ""
        self._compare_at = 2 * header.step
        entries = (one for one in progress.of_nodes() if one.steps >= MEAN_STEPS)
        means = {one.node.name: one.samples / one.steps for one in entries}  # a node's latest boot comes last
        if not means or max(means.values()) <= UNEQUAL * min(means.values()):
            return ""
        small, large = min(means, key=means.__getitem__), max(means, key=means.__getitem__)
        return f"a mean step has {means[small]:.0f} samples on {small}, but {means[large]:.0f} on {large}"
