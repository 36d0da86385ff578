"""Estimate how many times as fast as the script alone a run advances on the clock, and warn if it gains little.

    speed-up on the clock = weight * m * (1 - cost) * (1 - dry)

weight is what a sample counts toward the run's end, and m the number of machines in units of the fastest one
(`core/gain`). cost is the part of its speed that the script loses to its node (`node_cost.py`), and dry is the
part of its time that it spends in dry iterations (`trainer/dry/cost.py`). Nodes do not tell each other these figures,
so each takes its own for those of the fastest machine.

That holds only while the script's steps advance the run, and only if its loop gets shorter by the steps of other nodes.
All its other time counts without a gain: steps that change nothing, and the final averaging. But the run loses no time
while a late script catches up, as the other nodes train meanwhile.
"""

from __future__ import annotations

import math

from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.gain.choice import why_low
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.node_cost import SMOOTHED_S, CostMeter
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import duration

SLOWER, SLOWER_FOR_S = 0.95, 30.0
"""Below this speed-up, which is shown as 0.9 or less, a run is slower than the script alone; and how long it must be so
for a warning."""
LOW, LOW_FOR_S = 1.2, 60.0
"""The same for a run that saves little time."""
LOW_FOR_STEPS = 300
"""Either must also last for so many steps, as the gain needs about 100 steps to grow."""
ENOUGH_MACHINES = 1.7
"""Machines, in units of the fastest one, from which a low speed-up is not explained by their unequal speed."""
LITTLE = 0.2
"""A further machine adds little if it adds less than this to the speed-up."""
LITTLE_FROM_NODES = 3
"""With fewer nodes, the warning of a low speed-up says the same."""


class _Lasting:
    """Finds out whether a condition has held for some seconds and for `LOW_FOR_STEPS`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: tuple[float, int] | None = None

    def update(self, now: float, step: int, *, holds: bool) -> bool:
        if not holds or self._since is None:
            self._since = now, step
        return now - self._since[0] >= self._seconds and step - self._since[1] >= LOW_FOR_STEPS


class SpeedUp:
    """The speed-up on the clock, as one node knows it. Call `update` about every second."""

    def __init__(self, node: DaemonNode) -> None:
        self._node = node
        self.meter = CostMeter()
        self._updated_at: float | None = None
        self._step = 0
        self._training_s = self._finishing_s = 0.0
        """Time in which this node's script has trained, and in which the nodes have then agreed on the final model."""
        self._alone_s = 0.0
        """Time that the script alone would have needed for the run's progress in `_training_s`."""
        self._no_op_s = 0.0
        """The part of the header's `no_op_s` that lies within `_training_s`."""
        self._seen_no_op_s = self._seen_dry_s = 0.0
        self._seen_run_steps: int | None = None
        self._is_late = False
        """Whether other nodes have trained while this node's script was catching up before its first step."""
        self._late_s = 0.0
        """The part of the header's `no_op_s` that lies before the first step of a late script."""
        self._dry_part = 0.0
        """The part of the latest training time that dry iterations have taken."""
        self._had_company = False
        self._slower, self._low = _Lasting(SLOWER_FOR_S), _Lasting(LOW_FOR_S)
        self._reported_slower = self._reported_low = self._reported_saturated = False
        self._little = _Lasting(SLOWER_FOR_S)
        self.saturated = False
        """Whether a further machine would have added little for some time."""
        self._latest_cause = ""
        """Why the speed-up was not higher when several nodes last trained."""
        self._log = EventLog("node")

    @property
    def present(self) -> float:
        """The speed-up while the script makes steps, and at the end the whole run's; NaN without the gain."""
        if self._node.run.state.adascale is not Mode.ON:
            return math.nan
        # A finished node may stay for long, and speeds that are measured without any step mean nothing.
        if self._node.phase is Phase.FINISHED and not math.isnan(whole_run := self.whole_run):
            return whole_run
        return self._in_real_iterations * (1 - self._dry_part)

    @property
    def _in_real_iterations(self) -> float:
        model_buffer, divisor = self._node.training.model_buffer, self._node.session.gain_meter.controller.divisor
        optimizer = model_buffer.header.optimizer_time if model_buffer else 0.0  # divided steps need it more often
        in_steps = 1.0 if self._makes_all_steps else self._in_steps
        return in_steps * (1 - self.meter.cost.total) * (1 + optimizer) / (1 + divisor * optimizer)

    @property
    def whole_run(self) -> float:
        """The speed-up from the script's first step to its last; NaN if it has never trained beside another node."""
        if not self._had_company or not self._training_s or self._node.run.state.adascale is not Mode.ON:
            return math.nan
        # The script may have shown only at its end that no node has saved it a step.
        alone_s = min(self._alone_s, self._training_s) if self._makes_all_steps else self._alone_s
        return alone_s / (self._training_s + self._finishing_s + self._unshared_s)

    @property
    def _unshared_s(self) -> float:
        """The time of the no-op steps before and after `_training_s` that has delayed the run."""
        if (model_buffer := self._node.training.model_buffer) is None:
            return 0.0
        return max(0.0, model_buffer.header.no_op_s - self._no_op_s - self._late_s)

    @property
    def _makes_all_steps(self) -> bool:
        model_buffer = self._node.training.model_buffer
        return model_buffer is not None and bool(model_buffer.header.makes_all_steps)

    def update(self, now: float) -> None:
        """Measure the node's cost, add the time since the last call to the whole run, and warn if need be."""
        node, model_buffer = self._node, self._node.training.model_buffer
        span_s, self._updated_at = 0.0 if self._updated_at is None else now - self._updated_at, now
        step = node.training.progress()[0]
        if model_buffer is None:
            return
        header = model_buffer.header
        no_op_s, self._seen_no_op_s = max(0.0, header.no_op_s - self._seen_no_op_s), header.no_op_s
        # A longer time was that of a validation, which has been counted while it ran.
        dry_s, self._seen_dry_s = min(span_s, max(0.0, header.dry_s - self._seen_dry_s)), header.dry_s
        if not step and header.no_op_s:
            self._follow_catching_up(no_op_s)
        if not step or node.run.state.adascale is not Mode.ON:
            return
        trains = node.phase is Phase.TRAINING and node.trainer_state is TrainerState.STEPPING
        self.meter.update(now, node.link.pid if trains and node.link else 0, header.hooks_s + header.bookkeeping_s)
        # A script may wait in `finish` while its node still trains with the others, or answers them.
        if node.phase in {Phase.SETTLING, Phase.AGREED} or node.trainer_state is TrainerState.SETTLING:
            self._finishing_s += span_s
        elif trains:
            self._training_s += span_s
            # Work between steps, such as validation, is not shared: it takes each node as long as one machine.
            speed_up = 1.0 if header.busy and step == self._step else self._in_real_iterations
            self._alone_s += max(0.0, span_s - no_op_s - dry_s) * speed_up
            if span_s:  # the first seconds count equally, so that a short run gets its own mean
                self._dry_part += (dry_s - self._dry_part * span_s) / min(self._training_s, SMOOTHED_S + span_s)
            self._no_op_s += no_op_s
            self._step = step
            self._watch(now, step)
            self._watch_saturation(now, step, 1 if header.keeps_whole else header.accumulation)

    def _follow_catching_up(self, no_op_s: float) -> None:
        """Leave out the no-op steps before the script's first real one, once other nodes are seen to train."""
        run_steps = self._node.run_progress().totals().steps
        self._is_late |= self._seen_run_steps is not None and run_steps > self._seen_run_steps
        self._seen_run_steps = run_steps
        if self._is_late:
            self._late_s += no_op_s

    def summary(self) -> str:
        """Return a sentence on the speed-up of the whole run, with the cause if it was slower; empty if not known."""
        if math.isnan(speed_up := self.whole_run):
            return ""
        subject = "While this node trained, the run" if self._is_late else "The run"
        fact = f"{subject} was about {speed_up:.1f} times as fast as the script alone on one machine"
        fact += ", by this node's estimate"
        if speed_up >= SLOWER or self._reported_slower:
            return f"{fact}."
        if self._makes_all_steps:
            return f"{fact}. Each node has made all steps of the script."
        no_op_s = self._no_op_s + self._unshared_s
        steps_have_saved_time = self._alone_s >= LOW * (self._training_s - self._no_op_s)
        if steps_have_saved_time and no_op_s > max(self._finishing_s, (1 - SLOWER) * self._training_s):
            return f"{fact}. Steps that changed nothing took {duration(no_op_s)}."
        if self._alone_s / self._training_s < SLOWER:
            return f"{fact}. {self._latest_cause}."
        if self._finishing_s <= self._unshared_s:  # a stopped run, for one, has no final agreement
            return f"{fact}."
        return f"{fact}. Agreeing on the final model took {duration(self._finishing_s)}, which training did not save."

    @property
    def _in_steps(self) -> float:
        """The speed-up over the fastest node. A run without extra samples counts each in full, whatever its gain."""
        node = self._node
        machines = max(1.0, node.gain().machines * node.session.gain_meter.controller.part_at_work)
        return machines * (node.run_store.weight if node.run_progress().totals().extra else 1.0)

    def _watch(self, now: float, step: int) -> None:
        """Warn once if several machines are slower than one, and once if machines of about equal speed save little."""
        gain, meter, speed_up = self._node.gain(), self._node.session.gain_meter, self.present
        has_company = gain.nodes > 1 or gain.machines > 1
        if has_company:
            self._had_company, self._latest_cause = True, self._cause()
        if self._makes_all_steps:  # the script has said so, with the remedy
            return
        counts = has_company and (
            gain.nodes == 1 or meter.controller.has_compared
        )  # before that, the gain says nothing
        is_slower = self._slower.update(now, step, holds=counts and speed_up < SLOWER)
        saves_little = gain.machines >= ENOUGH_MACHINES and (speed_up < LOW or gain.nodes == 1)
        is_low = self._low.update(now, step, holds=counts and saves_little)
        if is_slower and not self._reported_slower:
            self._reported_slower = self._reported_low = True
            self._log.warning(
                f"the run is slower than the script alone on one machine: it advances {speed_up:.1f} times as fast. "
                f"{self._latest_cause}"
            )
        elif (
            is_low and not self._reported_low and meter.controller.ruled_out is not RuledOut.BOTH
        ):  # `GainChoice` reports that
            self._reported_low = True
            self._log.warning(
                "the run advances only as fast as one machine, because this node does not average its model with the "
                "others. `adpsgd-node explain` says why"
                if gain.nodes == 1
                else f"{gain.nodes} nodes train only {speed_up:.1f} times as fast as one. {self._latest_cause}"
            )

    def _watch_saturation(self, now: float, step: int, accumulation: int) -> None:
        """Find out whether a further machine would add little, and log that once."""
        nodes, meter = self._node.gain().nodes, self._node.session.gain_meter
        little = (
            not self._makes_all_steps
            and nodes >= LITTLE_FROM_NODES
            and meter.controller.has_compared
            and meter.controller.next_machine(accumulation) < LITTLE
        )
        self.saturated = self._little.update(now, step, holds=little)
        if self.saturated and not self._reported_saturated:
            self._reported_saturated = True
            self._log.notice(
                f"a further machine would add little at present: {nodes} nodes train {self.present:.1f} times as fast "
                f"as one, and one more would add less than {LITTLE} to that"
            )

    def _cause(self) -> str:
        """Return the main reason why the speed-up is not higher: the node's cost, or what further machines add."""
        gain, cost, in_steps = self._node.gain(), self.meter.cost, self._in_steps
        if gain.nodes == 1:
            return "This node does not average its model with the others; `adpsgd-node explain` says why"
        # Of the factors by which the speed-up falls short of the number of nodes, the smallest is the cause.
        kept, weight, speeds = 1 - cost.total, in_steps / gain.machines, gain.machines / gain.nodes
        if 1 - self._dry_part < min(kept, weight, speeds):
            return f"The iterations that other nodes train take {self._dry_part:.0%} of the script's time"
        if speeds < min(kept, weight):
            return f"The other machines add little, as they are much slower, and the node costs {cost.total:.0%}"
        if weight < kept and (model_buffer := self._node.training.model_buffer) is not None:
            return why_low(self._node.session.gain_meter.controller, model_buffer.header)
        if cost.hooks >= cost.daemon:
            return (
                f"The script's steps are so short that the node takes {cost.total:.0%} of their time; a larger batch "
                "would make them longer"
            )
        return (
            f"The node takes {cost.total:.0%} of the script's time, mostly because the daemon has no processor core to "
            "itself; leave one core free"
        )
