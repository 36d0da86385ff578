"""Make the run share only its backward passes if a repeated iteration is about to end the script's loop.

That happens before the script saves anything as its result. In the other way, the same exit or error is the script's
own.
"""

from __future__ import annotations

import ast

from adpsgd_node.auto.loops.stack import OpenLoop, Stack
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.source.frames import running_frames
from adpsgd_node.source.patience import causes_of
from adpsgd_node.source.repeated_values import reads_repeated_value
from adpsgd_node.source.scope import Scope
from adpsgd_node.source.syntax import Loop, is_variable, shown_place, walk
from adpsgd_node.trainer.dry.structures import tensors_in
from adpsgd_node.trainer.way import Way


class SafetyNet:
    """Watches the innermost loop around one script's steps."""

    def __init__(self, way: Way, stack: Stack) -> None:
        """stack: the script's frames during a step, which must have a loop."""
        self._way = way
        innermost: OpenLoop = stack.loops[-1]
        self._key = innermost.key
        self._loop: Loop = innermost.node
        inner_frames = stack.frames[stack.frames.index(innermost.running) :]
        self._scopes: list[tuple[Scope, int]] = [(running.scope, running.line) for running in inner_frames]

    def leaves(self, file: str, line: int, part: int) -> None:
        """Note that the test in this line ends a loop. Raises `SystemExit` if repeating may have caused that.

        part: the part of the test that has ended the loop, if the test has several.
        """
        scope = self._scopes[0][0]
        if file != scope.file or not self._way.has_repeated_values:
            return
        tests = (node for node in walk([self._loop]) if isinstance(node, ast.If | ast.While))
        test = next((node for node in tests if node.lineno == line), None)
        running = next((one for one in running_frames() if one.scope is scope), None)
        if test is None or running is None or running.loops[-1] is not self._loop:
            return

        def holds_tensor(variable: ast.expr) -> bool:
            return is_variable(variable) and bool(tensors_in(running.value(ast.unparse(variable))))

        parts = causes_of(test)
        if reads_repeated_value(parts[min(part, len(parts) - 1)], self._scopes, holds_tensor):
            self._way.change(Cause.EXIT, shown_place(file, line))

    def raises(self, key: str, error: BaseException | None) -> None:
        """Note that an error leaves a loop. Raises `SystemExit` if repeating may have caused that."""
        if key == self._key:
            self._way.failed(error)
