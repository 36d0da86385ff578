"""Limit the processor time of exchanges while the trainer makes steps, so that they do not slow it down.

As long as threads of the trainer get a processor whenever they are ready to run, exchanges may use all free time. Once
these threads wait longer than allowed, the share of exchanges shrinks in proportion. It never falls below the allowed
part of one processor, or of what the trainer uses if that is more, even if other programs cause the waiting: so small a
part does not matter. The daemon's other work, and what the trainer's own hooks do for exchanges, are paid from the same
part, but exchanges keep at least half of it. The share grows again while no thread waits.

A script on a GPU also loses the time for which its stream waits for copies. That time grows with the exchanges, so the
share is limited to the one at which both losses together are as large as allowed.

If exchanges had only the processor time that the trainer leaves, a large model would be exchanged every few minutes,
and the nodes' models would drift apart. So each step of the trainer makes a part of the model *due* (`DueChunks`). Due
chunks are averaged at once, regardless of the share, even if the trainer keeps all processors busy. If they alone take
more time than allowed, `excess` says how much.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

GROWTH = 1.5
"""Factor by which the share grows with each call of `update` while no thread waits."""
CALM = 0.5
"""Waiting below this fraction of the allowed time counts as none. Between this and the limit the share stays as it
is."""
UNLIMITED_SHARE = 4.0
"""A share that has grown to this many processors counts as unlimited."""
BURST_S = 0.05
"""Processor time that was not used is kept for this long."""
KEPT = 0.5
"""Fraction of the allowed part that exchanges keep, however much else the daemon has to do."""
IDLE_SHARE = 0.02
"""About the part of a processor that a daemon takes without any exchange."""
LONGEST_WAIT_S = 0.5
"""No piece of work waits longer than this. Otherwise a checkpoint of several seconds would stop the exchanges."""
ANSWER_CREDIT_S = 0.25
"""An exchange that a peer has started waits so much less than other work. If it waited as long, two busy nodes would
often call each other at the same moment, and their two exchanges would swap the models instead of averaging them."""
SMOOTHED_S = 60.0
"""The processor time of exchanges is averaged over about this time."""
DEVICE_SMOOTHED_S = 20.0
"""The waits of a device are averaged over about this time, as a step of several seconds reports them all at once."""
EXCEEDED = 2.0
"""Exchanges take too much from this many times the allowed part on. From 3 % allowed, this is more than the
due chunks take, which never wait (`DueChunks`)."""
RELIEVED = 1.7
"""Exchanges no longer take too much below this many times the allowed part."""

STEPS_BETWEEN = 20
"""The whole model becomes due once in this many steps. When fine-tuning, models learn as well with one exchange in this
many steps as with one per step. The cost is small: a step passes over the whole model several times, and so does an
exchange. So this takes at most a twentieth of the trainer's time, and far less unless its batches are tiny."""
LEAST_BETWEEN_S = 1.0
"""The whole model becomes due at most once in this time. A small model with fast steps is exchanged more often within
`--max-slowdown` anyway, and the fixed costs of an exchange would slow down such steps too much."""
KEPT_STEPS = 2
"""At most the due chunks of this many steps are kept. With more, a whole exchange could slow down a single step."""


@dataclass(frozen=True, slots=True)
class Usage:
    """Processor time since some moment, in seconds."""

    exchanges_s: float
    trainer_s: float
    waited_s: float
    """How long threads of the trainer were ready to run while other threads had the processors."""
    besides_s: float = 0.0
    """Time that the daemon has used for anything but exchanges."""
    hooks_s: float = 0.0
    """Time that the trainer's steps have used to add deltas and publish chunks."""
    device_s: float = 0.0
    """How long the script's stream on its device has waited for copies from and to the host."""


class ProcessorShare:
    """The processor share of one node's exchanges. max_slowdown: fraction of its steps that the trainer may lose."""

    def __init__(self, max_slowdown: float) -> None:
        self.processors = math.inf
        """How many processors exchanges may keep busy; infinite: no limit."""
        self.excess = 0.0
        """Fraction of its steps that the trainer loses to exchanges, if that is too much; else 0."""
        self.device_loss = 0.0
        """Fraction of the recent time for which the trainer's device has waited for copies."""
        self._recently_used = 0.0
        """Processors that exchanges have kept busy, averaged like `device_loss`."""
        self.lost_s = 0.0
        """Time that trainers have lost to exchanges so far."""
        self._max_slowdown = max_slowdown
        self._smoothed_loss = 0.0
        self._last: tuple[Usage, float] | None = None
        self._allowance_s = 0.0
        """Processor time that may be used at once; negative if it was used in advance."""
        self._last_checked: tuple[float, float] | None = None  # what exchanges had used in total, and when

    def forget(self) -> None:
        """Start over, because there is no trainer or a new one."""
        self.processors, self._last, self._last_checked, self._allowance_s = math.inf, None, None, 0.0
        self.excess = self._smoothed_loss = self.device_loss = self._recently_used = 0.0

    def update(self, usage: Usage, now: float) -> None:
        """Adjust the share to what was used up to now. Call this at regular intervals."""
        last, self._last = self._last, (usage, now)
        if last is None or now <= last[1]:
            return
        before, span_s = last[0], now - last[1]
        used = (usage.exchanges_s - before.exchanges_s) / span_s
        slowdown = (usage.waited_s - before.waited_s) / span_s
        trainer = max(1.0, (usage.trainer_s - before.trainer_s) / span_s)
        loss = min(used, slowdown) / trainer  # exchanges cost the trainer no more processor time than they used
        device = max(0.0, usage.device_s - before.device_s) / span_s
        self._update_excess(loss + device, span_s)
        # The hooks alone never limit exchanges: beside a busy GPU, their processor time need not delay a step.
        hooks = max(0.0, usage.hooks_s - before.hooks_s) / span_s
        # Frequent exchanges also cause much of the daemon's other work: its wake-ups, and those of its event loop.
        besides = (usage.besides_s - before.besides_s) / span_s
        caused = used + min(used, max(0.0, besides - IDLE_SHARE))
        self.lost_s += (min(caused, slowdown) / trainer + device + hooks) * span_s
        limit = max(KEPT * self._max_slowdown, self._max_slowdown - hooks)
        least = max(KEPT * self._max_slowdown * trainer, limit * trainer - besides)
        if slowdown > limit:
            self.processors = max(least, min(self.processors, used) * limit / slowdown)
        elif slowdown < CALM * limit:
            self.processors *= GROWTH
        self._limit_for_device(device, used, max(KEPT * self._max_slowdown, self._max_slowdown - loss), span_s)
        if self.processors >= UNLIMITED_SHARE:
            self.processors = math.inf

    def _limit_for_device(self, waited: float, used: float, allowed: float, span_s: float) -> None:
        """Lower the share to the one at which the device would wait for the `allowed` fraction of the time.

        waited, used: the fraction of the last `span_s` that the device has waited, and the processors of exchanges.
        """
        weight = -math.expm1(-span_s / DEVICE_SMOOTHED_S)
        self.device_loss += (waited - self.device_loss) * weight
        self._recently_used += (used - self._recently_used) * weight
        if self.device_loss > CALM * allowed:
            fitting = self._recently_used * allowed / self.device_loss
            self.processors = min(self.processors, max(KEPT * self._max_slowdown, fitting))

    def _update_excess(self, loss: float, span_s: float) -> None:
        """Update `excess`. loss: fraction of its time that the trainer has lost to exchanges in the last `span_s`."""
        self._smoothed_loss += (loss - self._smoothed_loss) * -math.expm1(-span_s / SMOOTHED_S)
        if self._smoothed_loss > EXCEEDED * self._max_slowdown or (
            self.excess and self._smoothed_loss > RELIEVED * self._max_slowdown
        ):
            self.excess = self._smoothed_loss
        else:
            self.excess = 0.0

    def wait_s(self, exchanges_s: float, now: float) -> float:
        """Return how long the next piece of work has to wait, so that exchanges keep to their share.

        exchanges_s: processor time that exchanges have used in total.
        """
        last_checked, self._last_checked = self._last_checked, (exchanges_s, now)
        if last_checked is None or math.isinf(self.processors):
            self._allowance_s = 0.0
            return 0.0
        # what was left, plus what the share has allowed since then, less what exchanges have used since then
        left_s = self._allowance_s + self.processors * (now - last_checked[1]) - (exchanges_s - last_checked[0])
        self._allowance_s = min(self.processors * BURST_S, max(left_s, -self.processors * LONGEST_WAIT_S))
        return max(0.0, -self._allowance_s / self.processors)


class DueChunks:
    """Counts the due chunks of one node, for the exchanges of both roles together."""

    def __init__(self) -> None:
        self._last: tuple[int, float] | None = None
        """The latest step seen, and when."""
        self._due = 0.0

    def take(self, step: int, chunk_count: int, now: float) -> bool:
        """Count one due chunk as exchanged. Returns False if none is due at the trainer's latest `step`."""
        last_step, seen_at = self._last or (step, now)
        if step != last_step or self._last is None:
            self._last = step, now
        # the part of the model that has become due since the last step: 1 is the whole model
        newly_due = min(max(0, step - last_step) / STEPS_BETWEEN, (now - seen_at) / LEAST_BETWEEN_S)
        self._due = min(self._due + newly_due * chunk_count, 1.0 + KEPT_STEPS * chunk_count / STEPS_BETWEEN)
        if self._due < 1.0:
            return False
        self._due -= 1.0
        return True
