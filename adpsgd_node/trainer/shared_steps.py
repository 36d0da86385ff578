"""Share out the steps of scripts that all have the same batch in the same iteration, so that one node trains each.

That is so in a run that shares only its backward passes, and for a script that reads its own batches in a fixed order.

A node trains the iterations of its lanes (`core/assignment/step_lanes.py`), wherever the run's progress is. Slower
nodes give stretches of their lanes to faster ones, so the scripts stay within a few seconds of each other.

The script has no further batches for the gain's extra samples. For those, a node also trains iterations of other lanes,
while its script keeps up with its peers'.
"""

from __future__ import annotations

import math
import sys
import time

from adpsgd_node.core.assignment.lanes import LEAD_S, Lane, lanes_at
from adpsgd_node.core.assignment.peer_heads import PeerHeads
from adpsgd_node.core.assignment.step_lanes import lanes_of_step
from adpsgd_node.core.loop.pace import StepKind
from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.data.order import ALONE
from adpsgd_node.trainer.data.stream_position import REPORT_INTERVAL_S
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop

NOTABLE_LOSS = 0.05
"""Part of the script's iterations that may be lost with a node, before the run's last line names that cause."""


class SharedSteps:
    """Chooses the real iterations of one such script. All its ranks make the same calls."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._lane = Lane()
        self._copies = -1
        """The header's count of the times that this node has taken the run's model in place of its own."""
        self._trained_before = 0
        """The run's progress at the latest of these times, or at the script's start. The node's lane begins there."""
        self._position = math.inf
        """The script's position at the latest choice."""
        self._taken = 0.0
        """The steps of its lanes that the node has trained."""
        self._repeated = 0.0
        """The samples that it has trained of other lanes."""
        self._heard = 0
        self._peer_head = 0
        """The step at which a peer's script was in the latest report."""
        self._heads = PeerHeads(self._lane.report, 0.0)
        self._slowest, self._fastest = 0.0, math.inf
        """What `_heads` has last returned."""
        self._has_lost_node = False
        self._began_at = self._report_at = time.monotonic()

    def choose(self, step: int, position: float, *, may_divide: bool) -> list[bool] | None:
        """Return whether each part of the step with this number is real; None if the usual plan holds, as on one node.

        A step that is not divided has one part, and a divided one has a part for each micro-batch.

        position: the script's position before the step.
        """
        loop, view = self._loop, self._loop.host.view
        if self._copies != view.copies:
            self._copies, self._trained_before = view.copies, loop.run().progress
        # The no-op steps of a script that catches up may seem larger than they are, but its positions are exact.
        advance, self._position = position - self._position, position
        size = min(advance if advance > 0 else math.inf, loop.steps.usual_samples() / loop.steps.scale)
        is_behind = position + size <= self._trained_before
        if loop.way.is_backward_only:
            # The buffers that the node has restored or copied have the effects of the steps before.
            ITERATIONS.calls.undoes_buffers = is_behind or loop.steps.detached
            self._check_batch()
        if loop.rank.count > 1:
            # The last micro-batch must be real on each node, as its ranks exchange their gradients in it.
            code = loop.ranks.on_all(lambda: _code_of(self._choose(step, 1, is_behind=is_behind)))
            return [code == StepKind.REAL] if code != _USUAL else None
        parts = loop.division.whole if may_divide and not loop.host.header.keeps_whole else 1
        return self._choose(step, parts or 1, is_behind=is_behind)

    def _check_batch(self) -> None:
        """Raise `ConfigError` if the steps of this node have another size than those of the run."""
        loop = self._loop
        if loop.steps.ratio == 1:
            return
        own, reference = loop.host.header.own_step_size.batch, loop.host.view.reference.batch
        if own and reference and own != reference:
            raise ConfigError(
                f"a step of this node has {own} samples, and one of the run has {reference}. But all nodes must have "
                f"the same batches, because they share only the backward passes, as {loop.way.cause.reason}. Give "
                "all nodes the same batch size. If the script keeps no state from batch to batch, start all nodes "
                "with --repeat-calls instead"
            )

    def limit_extra_samples(self) -> None:
        """Let only the iterations of other lanes count as extra. The run's progress is then that of the lanes."""
        steps = self._loop.steps
        steps.least = 0 if self._repeated - steps.extra >= 1 else sys.maxsize

    def _choose(self, step: int, micro_batches: int, *, is_behind: bool) -> list[bool] | None:
        """Return whether each micro-batch of a step is real, on rank 0."""
        loop, run = self._loop, self._loop.run()
        if run.ended or loop.steps.detached:
            return None
        self._follow_peers(step, is_behind=is_behind)
        if self._has_lost_node and 0 < run.target <= loop.steps.samples_at(step + 2):
            self._explain_shortfall()
        own = self._lane.report
        # With allreduce, all nodes must make equally many steps, but the last round may not have one for each.
        is_in_last_round = 0 < run.target < loop.steps.samples_at(step - step % own.count + own.count + 1)
        if own.count == 1 or (is_in_last_round and not loop.stops_alone):
            return None
        most = self._samples_at(max(step, self._fastest) + own.count) if self._fastest < math.inf else math.inf
        is_ahead = run.progress - run.pending_extra > most
        if is_behind or is_ahead:  # other nodes have trained in this one's place
            return [False]
        lanes, _ = lanes_at(step, step, own.index, own.gifts)
        real = [lane in lanes for lane in lanes_of_step(loop.host.run_id, step, micro_batches, own.count)]
        self._taken += sum(real) / micro_batches
        # No script can go back to lost steps, so the nodes train as many iterations of other lanes.
        if run.progress < self._samples_at(min(step, self._slowest) - own.count):
            return [True] * micro_batches
        # A script that lags would delay the run's end, and train at learning rates that the run has left.
        if loop.stops_alone and step >= self._peer_head:
            self._add_extra(real)
        return real

    def _samples_at(self, step: float) -> int:
        return self._loop.steps.samples_at(max(0, int(step)))

    def _explain_shortfall(self) -> None:
        """Say why the run ends short of its target, if it does: no script can go back to an earlier iteration."""
        run, self._has_lost_node = self._loop.run(), False
        if run.progress < (1 - NOTABLE_LOSS) * run.target:
            self._loop.host.header.add_remark("a node has gone without training its part of the script's batches")

    def _add_extra(self, real: list[bool]) -> None:
        """Make as many further micro-batches real as the extra samples that this node owes."""
        steps = self._loop.steps
        size = steps.samples_at(1) / len(real)
        self._repeated = max(self._repeated, steps.extra)
        first = real.index(True) if any(real) else 0  # which is at random, so that no place is preferred
        for place in range(first - len(real), first):
            if not real[place] and steps.extra + steps.owed - self._repeated >= size:
                real[place] = True
                self._repeated += size

    def _follow_peers(self, step: int, *, is_behind: bool) -> None:
        """Take this node's place among those that train, answer a peer's latest report, and give the daemon its own."""
        loop, lane, now = self._loop, self._lane, time.monotonic()
        place, header = loop.host.source.place() or ALONE, loop.host.header
        if not lane.holds(place.count, now):
            self._has_lost_node |= place.count < lane.report.count
            is_new = (place.index, place.count) != (lane.report.index, lane.report.count)
            lane.place(place.index, place.count)
            if is_new:
                self._heads, self._slowest, self._fastest = PeerHeads(lane.report, now), 0.0, math.inf
        if now < self._report_at or not loop.stops_alone:
            return
        self._report_at = now + REPORT_INTERVAL_S
        if is_behind:
            lane.wait(step)
        else:
            lane.read(step, self._taken, now)
        if (version := header.peer_lane.version) != self._heard and (peer := header.peer_lane.read()) is not None:
            self._heard, self._peer_head = version, peer.head
            self._heads.hear(peer, now)
            lane.hear(peer, 0)
            if is_behind and now - self._began_at > LEAD_S:
                lane.stand_aside(peer)
        self._slowest, self._fastest = self._heads.slowest(now), self._heads.fastest()
        header.own_lane.write(lane.report)


_USUAL = len(StepKind)
"""What rank 0 tells the others in place of a `StepKind` if the usual plan holds."""


def _code_of(real: list[bool] | None) -> int:
    if real is None:
        return _USUAL
    return StepKind.REAL if real[0] else StepKind.DRY
