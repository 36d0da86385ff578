"""Check a whole step of the script against what its source says, and then divide its steps as the run wants."""

from __future__ import annotations

import functools
import os

from adpsgd_node.auto.counters.site import SITES, Site
from adpsgd_node.auto.micro_batches.rare_branches import RareBranches
from adpsgd_node.auto.micro_batches.window import MAX_UNSTEPPED, STEP, Window
from adpsgd_node.config import auto_options
from adpsgd_node.source.accumulation import Form
from adpsgd_node.source.divisible import Verdict, judge
from adpsgd_node.source.syntax import last_name, quoted
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.ranks.rank import this_rank
from adpsgd_node.trainer.weighted_backward import UNWEIGHTED

TRIES = 8
"""Steps within which one must confirm a loop. The first step of an epoch may be short, and that of a scaler long."""
READ_FACTOR = 8
"""The source is read again after 8, 64, 512 steps and so on, as its branches and counters may have changed."""


class Dividing:
    """Divides the steps of one plain loop, from the script's join on."""

    def __init__(self, loop: Loop, optimizers: int) -> None:
        """optimizers: the number of the script's optimizers, each of which may have a backward pass of its own."""
        self.is_watching = True
        """Whether `stepped` must be called even if no loop over micro-batches has run."""
        self.is_suspended = False
        """Whether steps must be whole for now, as the script's counters are ahead of the run and cannot go back."""
        self._loop, self._optimizers = loop, optimizers
        self._window: Window | None = None
        """The loop whose steps are offered to the run."""
        self._counters: list[Site] = []
        """The script's variables that grow with each micro-batch of that loop."""
        self._tries = self._backwards = 0
        """The steps that have confirmed no loop, and the value of `STEP.backwards` at the last step."""
        self._backwards_each = 0
        """The backward passes of each micro-batch in the step that has confirmed the loop."""
        self._steps, self._read_at = 0, READ_FACTOR
        """The steps since then, and the step after which the source is read again."""
        self._any_part = True
        """Whether a part need not be a divisor of the whole."""
        self._branches = RareBranches()
        self._left_out: frozenset[str] = frozenset()
        """The dormant branches without which the loop is on the list; empty if it is even with them."""
        self._inexact_at: int | None = None
        """The last step in which such a branch has run. The next one is whole, and shows whether it keeps running."""
        self._is_last_group = False
        """Whether the present step is for the short last group of an epoch."""

    def stepped(self) -> None:
        """Note that a round of optimizer steps has ended, and choose the part of the next one."""
        windows, backwards = list(STEP.windows), STEP.backwards - self._backwards
        STEP.windows, STEP.weight, STEP.left_out, self._backwards = {}, 1.0, 0, STEP.backwards
        for window in windows:
            window.end()
            window.has_stepped = True
        if self._loop.steps.detached or not (backwards or (self._window in windows and self._loop.division.whole)):
            return
        if self._window is not None and self._window not in windows:  # a later stage has another loop
            self._withdraw(self._window)
        if self._window is not None and self._index_is_in_last_group(self._window):  # the index may have jumped there
            self._is_last_group = True
        if not self._loop.division.is_on:
            self._retire(windows)
        elif self._window is None:
            self._confirm(windows, backwards)
        elif self._window.number != self._window.whole and not self._is_last_group:
            self._give_up(self._window, "has a number of micro-batches that changes while the script trains")
        elif self._loop.division.whole and (reason := self._why_no_longer(self._window, backwards)):
            # The script's own index may be in the middle of a step, so the window goes on to end the steps.
            self.complete_loop()
            STEP.to_leave_out = 0
            self._loop.division.decline(reason)
        self._is_last_group = False
        if self._window is not None and self._loop.division.whole:
            self._choose_part(self._window)

    def note_counters(self) -> None:
        """Note which of the loop's indices are counters that follow the run."""
        following = {last_name(site.variable) for site in self._counters if site.follows}
        for name, index in self._window.indices.items() if self._window else ():
            index.follows_run = bool(following) if index.is_argument else last_name(name) in following

    def close(self) -> None:
        """Leave the steps after the present one to the script, which may train another model with the same code."""
        STEP.weight, STEP.to_leave_out = 1.0, 0
        if self._window is not None:
            self._window.next_part = 0

    def complete_loop(self) -> None:
        """Give the loop's steps after the node's finish all micro-batches, wherever its own index has got to."""
        if (window := self._window) is not None and window.part:
            window.next_part = window.whole

    def _confirm(self, windows: list[Window], backwards: int) -> None:
        """Offer the loop that has made the last step, or give up after some steps, and say why."""
        loop = self._loop
        trained = [one for one in windows if one.backwards and (one.position or (one.obstacle and backwards > 1))]
        reason = self._why_not(trained, backwards)
        # In a first step of two, a counter of micro-batches may have grown only once, like a counter of steps.
        if not reason and (trained[0].position > 1 or loop.steps.tried > 1):
            reason = self._read(trained[0], trained[0].position + 1)
            self._retire([window for window in windows if reason or window is not trained[0]])
            if reason:
                loop.division.decline(reason)
            else:
                self._offer(trained[0])
            return
        for window in windows:
            window.positions.clear()
        self._tries += not loop.steps.no_op
        batches = loop.passes.last_step
        has_obstacle = any(one.obstacle and one.position for one in trained)
        if self._tries >= TRIES or has_obstacle:
            self._retire(windows)
            if any(one.position for one in trained) or (
                backwards > self._optimizers and (batches is None or len(batches) > 1)
            ):
                loop.division.decline(reason)

    def _why_not(self, windows: list[Window], backwards: int) -> str:
        """Return why the last step does not confirm that its loop can be divided; empty if it does."""
        for window in windows:
            if window.obstacle:
                return f"{_place(window.file, window.line)} {window.obstacle}"
        if not windows:
            return (
                f"a step has {backwards} backward passes, but --auto has found no `for micro in range(n):`, "
                "`if (i + 1) % n == 0:` or `with accelerator.accumulate(model):` for them in the project's own code"
            )
        window, batches = windows[0], self._loop.passes.last_step
        place, count = _place(window.file, window.line), window.position + 1
        if len(windows) > 1:
            return f"{place} is only one of a step's loops over micro-batches"
        if window.number is None:
            return f"a step has {backwards} backward passes, but has not come to the test {place}"
        if count != window.number or {count * each for each in window.backwards} != {backwards}:
            return f"a step's {backwards} backward passes do not fit the {window.number} micro-batches of {place}"
        if batches is not None and len(batches) != count:
            return f"the {count} micro-batches of {place} are not as many batches of the loader"
        return ""

    def _read(self, window: Window, whole: int) -> str:
        """Check a loop's source against the list of `divisible`; return the statement that is not on it, if any."""
        return self._adopt(window, self._verdict(window, whole))

    def _verdict(self, window: Window, whole: int) -> Verdict | None:
        """Judge a loop with all its branches, or else without the dormant ones."""
        counters = {site.key for site in SITES.values() if site.follows}
        # Ranks must make the same steps, but each sees only the branches that it takes itself.
        if this_rank() is None:
            self._branches.look()
        if not self._left_out:
            verdict = judge(window.file, window.key, whole, counters)
            if verdict is None or verdict.obstacle is None or not self._branches.dormant:
                return verdict
        return judge(window.file, window.key, whole, counters, self._branches.dormant)

    def _adopt(self, window: Window, verdict: Verdict | None) -> str:
        """Divide as a verdict says; return its obstacle, if any."""
        if verdict is None:  # in a confirmed loop, this is a step for the last batches, after the loop
            return "" if window.whole else f"{_place(window.file, window.line)} is in no loop that --auto can follow"
        if (obstacle := verdict.obstacle) is not None:
            return f"{_place(obstacle.file, obstacle.line)} {obstacle.reason}"
        window.sums, self._any_part = verdict.sums, not verdict.scales_by_sum
        self._left_out = verdict.left_out
        return ""

    def _why_no_longer(self, window: Window, backwards: int) -> str:
        """Return why a loop that was confirmed must make whole steps again; empty if it need not."""
        loop, self._steps = self._loop, self._steps + 1
        if UNWEIGHTED:
            return UNWEIGHTED.pop()
        if difference := self._difference(window, backwards):
            difference = f"a step of {_place(window.file, window.line)} has had {difference}"
        woken = self._branches.take_woken()
        if reason := self._after_branches(window, woken, difference) if woken else difference:
            return reason
        if self._steps >= self._read_at and not self._is_last_group:
            self._read_at *= READ_FACTOR
            if reason := self._read(window, window.whole):
                return reason
        is_due = loop.steps.made == TRIES and not loop.passes.sizes and not auto_options().batches
        if is_due and not any(site.follows for site in SITES.values()):
            return "the nodes share neither the script's data nor its count of steps"
        return ""

    def _after_branches(self, window: Window, woken: list[str], difference: str) -> str:
        """Return why steps must be whole after one in which dormant branches have run; empty if they need not.

        difference: how that step differs from the confirmed one, if at all.
        """
        if self._is_last_group:  # which comes once in an epoch, and is a whole step
            self._branches.watch_again(woken)
            return ""
        harm = difference
        if not self._left_out.isdisjoint(woken):
            if (verdict := self._verdict(window, window.whole)) is None:  # their next run will tell
                self._branches.watch_again(woken)
                return ""
            harm = self._adopt(window, verdict) or difference
        if not harm:
            return ""
        if (branch := self._branches.count_runs(woken, self._steps)) is not None:
            return f"{_place(branch.file, branch.line)} has a branch that keeps running, and {harm}"
        self._branches.watch_again(woken)
        self._inexact_at = self._steps
        return self._read(window, window.whole)  # the branch may have switched something on for good

    def _difference(self, window: Window, backwards: int) -> str:
        """Return how the last step differs from the one that has confirmed the loop; empty if it does not."""
        each, batches = self._backwards_each, self._loop.passes.last_step
        if other := window.backwards - {each}:
            return f"a micro-batch with {min(other)} backward passes instead of {each}"
        if window.unstepped or not window.part:  # the counts may include a step that `GradScaler` has skipped
            return ""
        count = window.position + window.has_trained
        if backwards != count * each:
            return f"{backwards} backward passes instead of {count * each}"
        # A step that spans two epochs has only the batches of the second.
        if batches is not None and len(batches) != count and not self._began_pass(len(batches)):
            return f"{len(batches)} batches of the loader for {count} micro-batches"
        return ""

    def _began_pass(self, batches: int) -> bool:
        this = self._loop.passes.current
        return this is None or this.counted <= batches or self._loop.steps.no_op

    def _offer(self, window: Window) -> None:
        self._backwards_each, self._steps, self._read_at = min(window.backwards), 0, READ_FACTOR
        self._branches.take_woken()  # these were read
        window.on_stall = functools.partial(
            self._give_up, window, f"has not led to the optimizer in {MAX_UNSTEPPED} steps"
        )
        self._window, self.is_watching, window.whole = window, True, window.position + 1
        self._counters = [site for site in SITES.values() if site.note_micro_batches(window.whole)]
        self.note_counters()
        self._loop.division.offer(window.whole, any_part=self._any_part)

    def _give_up(self, window: Window, reason: str) -> None:
        """Leave a loop to the script's own tests. reason: what the loop does."""
        if self._loop.division.whole:
            self._loop.division.decline(f"{_place(window.file, window.line)} {reason}")
        self._withdraw(window)
        self._retire([window])
        STEP.left_out = 0

    def _withdraw(self, window: Window) -> None:
        self._window, window.whole, window.part, window.next_part = None, 0, 0, 0
        STEP.to_leave_out = 0
        self._branches, self._left_out, self._inexact_at = RareBranches(), frozenset(), None
        self._loop.division.offer(0)

    def _retire(self, windows: list[Window]) -> None:
        self._tries, self.is_watching = 0, False
        for window in windows:
            window.is_retired = True

    def _choose_part(self, window: Window) -> None:
        division = self._loop.division
        part = window.whole if self.is_suspended or self._inexact_at == self._steps else division.wanted()
        left, last_group = self._batches_left(window), self._last_group(window)
        self._is_last_group = left > 0 and (left <= last_group or self._index_is_in_last_group(window, ahead=1))
        if self._is_last_group:
            part = window.whole
        elif left > 0 and (part < window.whole or (last_group and window.part)):
            # A step that the end of the loader cuts short would have too little weight.
            part = min(part, left - last_group)
        while not self._any_part and window.whole % part:
            part -= 1
        if division.next_step(part) < window.whole or window.next_part:
            window.next_part, STEP.to_leave_out = part, window.whole - part

    def _length(self, window: Window) -> int:
        """Return the length of the loader whose end may cut a step of the loop short; 0 if there is none."""
        this = self._loop.passes.current
        return 0 if window.form is Form.INNER_LOOP or this is None or this.shape is None else this.shape.length

    def _batches_left(self, window: Window) -> int:
        """Return how many batches of that loader may still come in this pass."""
        this = self._loop.passes.current
        if this is None or (this.closed and not this.pending):
            return 0
        return max(0, self._length(window) - this.counted)

    def _last_group(self, window: Window) -> int:
        """Return the batches of an epoch's short last group if they need a whole step to themselves; else 0.

        They do if the loop has dormant branches, as one of these may give that group another weight.
        """
        return self._length(window) % window.whole if self._left_out else 0

    def _index_is_in_last_group(self, window: Window, *, ahead: int = 0) -> bool:
        """Return whether an index that follows the run is in that group, or will be after `ahead` micro-batches."""
        if not (last_group := self._last_group(window)):
            return False
        indices = (site.value or 0 for site in self._counters if site.follows and site.reads_data)
        return any(index + ahead >= self._length(window) - last_group for index in indices)


def _place(file: str, line: int) -> str:
    return f"{quoted(file, line)} ({os.path.basename(file)}:{line})"
