"""Find the script's functions and loops that are running."""

from __future__ import annotations

import ast
import itertools
from dataclasses import dataclass

from adpsgd_node.auto.loops.hooks import passes_over
from adpsgd_node.auto.loops.script_state import SCRIPT
from adpsgd_node.source.frames import Running, frames, running_frames
from adpsgd_node.source.loops import is_over_phases, range_of
from adpsgd_node.source.stages import begins_again
from adpsgd_node.source.syntax import Loop, called_name, is_at_header, key_of, shown_place, variables, walk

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


@dataclass(frozen=True, slots=True)
class OpenLoop:
    """A loop that is running."""

    node: Loop
    running: Running

    @property
    def key(self) -> str:
        return key_of(self.running.scope.file, self.node)

    @property
    def place(self) -> str:
        return shown_place(self.running.scope.file, self.node.lineno)

    @property
    def numbers(self) -> range | None:
        """The range of a `for` loop over numbers, by the present values of its bounds; None for another loop."""
        return range_of(self.node.iter, self.running) if isinstance(self.node, ast.For) else None

    def has_line(self, file: str, line: int) -> bool:
        return file == self.running.scope.file and self.node.lineno <= line <= (self.node.end_lineno or 0)

    def number_in(self, numbers: range) -> int | None:
        """Return the present value of a loop over these numbers; None if the loop's body has overwritten it."""
        if 0 < (rounds := SCRIPT.rounds.get(self.key, 0)) <= len(numbers):
            return numbers[rounds - 1]
        values = map(self.running.number, reversed(self.targets))
        return next((value for value in values if type(value) is int and value in numbers), None)

    @property
    def targets(self) -> list[str]:
        return variables(self.node.target) if isinstance(self.node, ast.For) else []

    @property
    def is_over_phases(self) -> bool:
        return is_over_phases(self.node, self.running)

    @property
    def is_endless(self) -> bool:
        """Whether nothing but an exit ends the loop, as far as its header shows."""
        if isinstance(self.node, ast.While):
            return True
        return isinstance(self.node.iter, ast.Call) and called_name(self.node.iter) == itertools.count.__name__


class Stack:
    """The script's frames during an optimizer step. Keep it no longer, as a frame keeps its tensors alive."""

    def __init__(self) -> None:
        self.frames = running_frames()[::-1]
        """The frames whose source can be read, the outermost first."""
        self.loops = [OpenLoop(node, one) for one in self.frames for node in one.loops_around_step]
        """The loops that are running, the outermost first."""

    def depth_of(self, reading: Reading) -> int | None:
        """Return the number of loops around the `for` loop over the loader; None if no such loop takes the batches."""
        headers = (
            depth
            for wrappers, (file, line) in enumerate(reading)
            for depth, loop in enumerate(self.loops)
            # An outermost loop over a wrapper may as well be one over an endless stream.
            if loop.running.scope.file == file and _takes_batch_at(loop.node, line) and (depth or not wrappers)
        )
        return next(headers, None)

    def begins_pass_in_each_round(self) -> bool:
        """Return whether the script calls `iter` just outside its innermost loop, which takes batches by `next`."""
        if not self.loops[1:]:
            return False
        outer, inner = self.loops[-2:]
        between = self.frames[self.frames.index(outer.running) + 1 : self.frames.index(inner.running) + 1]
        nodes = set(walk([*outer.node.body, *(statement for one in between for statement in one.scope.node.body)]))
        return any(isinstance(one, ast.Call) and called_name(one) == "iter" for one in nodes - set(walk([inner.node])))

    def epoch_loop(self, depth: int | None) -> OpenLoop:
        """Return the innermost loop around the pass that is not over phases, or else the outermost loop.

        depth: the number of loops around the loop over the loader; None if there is no such loop.
        """
        around = [loop for loop in self.loops[: depth or 0] if not loop.is_over_phases]
        return around[-1] if around else self.loops[0]


def _takes_batch_at(loop: Loop, line: int) -> bool:
    """Return whether a loop's header takes the batch of this line. In a loop of one line, the body may do so."""
    is_range = isinstance(loop, ast.For) and isinstance(loop.iter, ast.Call) and called_name(loop.iter) == "range"
    return is_at_header(loop, line) and not is_range
