"""Find the number of epochs of a script that loops over a DataLoader, so that `--epochs` can be left out.

A loop over folds or trials is no part of the training (`source/outer_loops.py`), and does not count here.

The number is plain if the script's outermost loop runs over a range, and each of its rounds has one whole training
pass. A target that is too low would cut the training short, so there is none if the script may train again after that
loop, and it is withdrawn as soon as a round turns out otherwise.
"""

from __future__ import annotations

import ast
from collections.abc import Callable

from adpsgd_node.auto.counters.hooks import passes_over
from adpsgd_node.auto.counters.site import Site
from adpsgd_node.auto.counters.stack import Stack
from adpsgd_node.core.loop.passes import Pass, Passes
from adpsgd_node.source.frames import frames, running_frames
from adpsgd_node.source.stages import begins_again, trains_again
from adpsgd_node.source.syntax import called_name, is_at_header, walk

Reading = list[tuple[str, int]]
"""File and line of the function that takes a batch from the loader, and of its callers; the innermost first."""


def place_of_reading() -> Reading:
    """Return where the script takes the present batch from its loader.

    The list ends at a function that begins pass after pass, as its callers see no epochs. It is empty for a batch that
    `itertools.cycle` takes.
    """
    places: Reading = []
    for running in () if any(one.f_code is passes_over.__code__ for one in frames()) else running_frames():
        places.append((running.scope.file, running.line))
        if begins_again(running):
            break
    return places


class EpochLoop:
    """Follows the loops around the training passes of one script."""

    def __init__(self, passes: Passes, reading: Reading, saved_target: int = 0) -> None:
        """reading: the result of `place_of_reading` for the first training batch; empty without a loader.

        saved_target: the run's target in samples when the script saved the checkpoint that it has loaded; else 0.
        """
        self._saved_target = saved_target
        self.epochs: int | None = None
        """The run's epochs at the end of the script's loop; None if they are not plain."""
        self.depth: int | None = None
        """Number of loops around the `for` loop over the loader; None if no such loop takes the batches."""
        self.is_endless = False
        """Whether the outermost loop has no end in its header, as `while True` has none."""
        self.numbers_batches: Site | None = None
        """The inner loop of `batches = iter(loader)`, `for index in range(n): next(batches)`; None for other loops."""
        self.ends_rounds = False
        """Whether that inner loop is ended with its pass, as a `for` loop over the loader would be."""
        self.around_step: set[str] = set()
        """The keys of the loops around the optimizer step."""
        self.whole_training: str | None = None
        """The key of the loop after which the script does not train again; None if that is not plain."""
        self.place = ""
        """File and line of the loop over epochs, or else of the outermost loop; empty if no source shows a loop."""
        self._passes, self._reading = passes, reading
        self._index_depth: int | None = None
        """Number of loops around `numbers_batches`."""
        self._outermost: Site | None = None
        self._between: list[tuple[Site, int | None]] = []
        """The loops over numbers between the outermost one and the pass, each with its length at the first step."""
        self._site: Site | None = None
        """The site of the loop over epochs; None once that loop has proven not to be plain."""
        self._lap = self._earlier_rounds = 0
        """The outermost loop's lap in this stage of the script, and the training passes of the stages before it."""
        self.last_pass: Pass | None = None
        """The training pass of the last step."""

    def begin(self, stack: Stack) -> None:
        """Read the script's loops at its first step."""
        headers = (
            depth
            for wrappers, (file, line) in enumerate(self._reading)
            for depth, one in enumerate(stack.loops)
            # An outermost loop over a wrapper may as well be one over an endless stream.
            if one.running.scope.file == file and _takes_batch_at(one.node, line) and (depth or not wrappers)
        )
        self.depth = next(headers, None)
        if self.depth is None and self._reading:
            # A loop over stages may be around the loop over epochs.
            depths = (depth for depth in range(1, len(stack.loops)) if _begins_pass_in_each_round(stack, depth))
            self._index_depth = next(depths, None)
        if self._index_depth is not None:
            self.numbers_batches = stack.loops[self._index_depth].site
        self.is_endless = bool(stack.loops) and stack.loops[0].is_endless
        self._outermost = stack.loops[0].site if len(stack.loops) > 1 else None
        between = stack.loops[1 : self.depth or self._index_depth or 1]
        self._between = [(one.site, one.site.length) for one in between if one.site is not None]
        self.place = stack.epoch_loop(self.depth or self._index_depth).place if stack.loops else ""
        self.around_step = {one.key for one in stack.loops}
        self._begin_stage(stack)

    def _begin_stage(self, stack: Stack) -> None:
        """Find out whether the script's training ends with this lap of its outermost loop."""
        self._lap = 0 if self._outermost is None else self._outermost.laps
        if not stack.loops or trains_again(stack.frames):
            return
        self.whole_training = stack.loops[0].key
        site = self._outermost if self.depth != 0 else None
        if site is not None and site.length is not None and not site.reads_data:
            self._site = site

    def end_range_with_pass(self, took_last_batch: Callable[[], bool]) -> bool:
        """Treat `numbers_batches` as `enumerate(loader)` if it is `range(len(loader))`, and return whether it is.

        Another range, or one that `--counter` names, keeps its last value, and its pass is padded instead.
        """
        index, shape = self.numbers_batches, self._passes.shape
        if index is None or index.named or shape is None or shape.endless or index.length != shape.length:
            return False
        ended: Pass | None = None

        def has_batch(rounds: int) -> bool:
            nonlocal ended
            this = self._passes.current
            # A wrapper that reads ahead still has batches when the pass has ended.
            if this is None or this is ended or not (this.exhausted or took_last_batch()) or rounds < this.taken:
                return True
            ended = this
            return False

        index.has_batch, index.reads_data = has_batch, True
        self.depth, self.numbers_batches = self._index_depth, None
        return True

    def note_main(self, main: Site) -> None:
        """Note the main counter. Unless that is `numbers_batches`, no jump brings this index to the end of its pass."""
        index, shape = self.numbers_batches, self._passes.shape
        self.ends_rounds = index is not None and index is not main
        if self.ends_rounds and index and shape and index.length == shape.length:
            self.depth = self._index_depth

    def end_round(self) -> None:
        """Make the present value of `numbers_batches` the last of its lap, as the pass has only padding left."""
        assert self.numbers_batches is not None, "see `ends_rounds`"
        self.numbers_batches.length = self.numbers_batches.counted

    @property
    def rounds(self) -> int:
        """The rounds that the outermost loop has begun in all stages; 0 if it does not run over numbers."""
        return 0 if self._outermost is None else self._earlier_rounds + self._outermost.counted

    def has_rounds_left(self) -> bool:
        """Return whether the outermost loop runs over a range, and has not reached its end, as after a `break`."""
        site = self._outermost
        return site is not None and not (site.reads_data or site.retired) and site.counted < (site.length or 0)

    def has_round_for_each_pass(self) -> bool:
        """Return whether the outermost loop runs over a range, and iterates over the loader once in each round.

        Call it when a pass begins. It detects a loop over epochs even if a prefetcher reads the loader, so that `depth`
        is None.
        """
        site = self._outermost
        if site is None or site.length is None or site.reads_data:
            return False
        return self.rounds == self._passes.trained + 1 or self._is_next_stage()

    def _is_next_stage(self) -> bool:
        """Return whether the script has called its loop over epochs again, as its source has announced."""
        site = self._outermost
        return self.whole_training is None and site is not None and site.laps != self._lap and site.counted == 1

    def after_step(self, index: Site | None, *, has_counter: bool) -> None:
        """Update `epochs` after the first step of each training pass.

        index: the index of the batches, if it follows the run. Its last value ends a pass that may have batches left.
        has_counter: whether a counter follows the run.
        """
        passes, before = self._passes, self.last_pass
        this = self.last_pass = passes.current
        if this is before or this is None:
            return
        if self._is_next_stage():
            self._earlier_rounds, stack = passes.trained - 1, Stack()
            if stack.loops and stack.loops[0].site is self._outermost:
                self._begin_stage(stack)
        if (site := self._site) is None or site.length is None:
            return
        has_ended = before is None or before.exhausted or (self.ends_rounds and before.prolonged)
        has_ended |= index is not None and index.earlier_lap_was_whole
        is_whole = this.shape is not None and not this.shape.endless and has_ended
        is_in_step = passes.trained == self.rounds and site.laps == self._lap
        # A loop over phases is always as long. A script that resumes in a stage's last epoch only seems to have one.
        is_in_step &= all(between.length == length for between, length in self._between)
        if not (is_whole and is_in_step) or (self.depth is None and has_counter):
            self._site = self.epochs = None
            return
        epochs = this.epoch + 1 + site.length - site.counted
        # A loop in between may be one over phases, or over epochs. A second round shows which, or an earlier start has.
        if self.depth == 1 or site.counted > 1 or epochs * passes.epoch_samples == self._saved_target:
            self.epochs = epochs


def _takes_batch_at(loop: ast.For | ast.While, line: int) -> bool:
    """Return whether a loop's header takes the batch of this line. In a loop of one line, the body may do so."""
    is_range = isinstance(loop, ast.For) and isinstance(loop.iter, ast.Call) and called_name(loop.iter) == "range"
    return is_at_header(loop, line) and not is_range


def _begins_pass_in_each_round(stack: Stack, depth: int) -> bool:
    """Return whether the script calls `iter` just outside the loop that has `depth` loops around it."""
    outer, inner = stack.loops[depth - 1 : depth + 1]
    between = stack.frames[stack.frames.index(outer.running) + 1 : stack.frames.index(inner.running) + 1]
    nodes = set(walk([*outer.node.body, *(statement for one in between for statement in one.scope.node.body)]))
    return any(isinstance(one, ast.Call) and called_name(one) == "iter" for one in nodes - set(walk([inner.node])))
