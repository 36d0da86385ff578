"""Draw one-line faults, and build them into a copy of the product so that each can be switched on.

All faults stand in the copy at once, each behind a call of `is_on`. That call also records which test has reached the
line, in whichever process. So one ordinary run of the tests tells which tests cover each fault, without a tracer that
would slow the nodes down.
"""

from __future__ import annotations

import ast
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

SWITCH = "adpsgd_node/_fault_switch.py"
SWITCH_SOURCE = """
import os

ON, HITS, seen = int(os.environ.get("FAULT_ON", -1)), os.environ.get("FAULT_HITS"), set()

def is_on(number):
    if HITS and (hit := (number, os.environ.get("PYTEST_CURRENT_TEST", ""))) not in seen:
        seen.add(hit)
        descriptor = os.open(HITS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        os.write(descriptor, f"{number} {hit[1].rpartition(' (')[0]}\\n".encode())
        os.close(descriptor)
    return number == ON
"""
IS_ON = '__import__("adpsgd_node._fault_switch", fromlist=["is_on"]).is_on({})'
LEFT_OUT = ("wire/v1/", "script/shim.py", "child_startup/")
"""Generated code, and programs that cannot import the switch."""
FLIPPED = {
    ast.Lt: ast.GtE,
    ast.LtE: ast.Gt,
    ast.Gt: ast.LtE,
    ast.GtE: ast.Lt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """A comparison that is flipped, or a statement that is dropped."""

    file: str
    line: int
    start: int
    stop: int
    """The end of the changed part of the line. Like `start`, it counts UTF-8 bytes, as `ast` does."""
    original: str
    flipped: str
    """The comparison that takes the place of `original`; empty if `original` is a statement that is dropped."""

    def __str__(self) -> str:
        change = f"becomes `{self.flipped}`" if self.flipped else "is dropped"
        return f"{self.file}:{self.line}: `{self.original}` {change}"

    def switchable(self, number: int) -> str:
        """Return the code that acts as the original, unless the fault with this number is on."""
        is_on = IS_ON.format(number)
        if self.flipped:
            return f"(({self.flipped}) if {is_on} else ({self.original}))"
        return f"if not {is_on}: {self.original}"


def draw(root: Path, count: int, seed: int) -> list[Fault]:
    """Draw faults from all that are possible in the product under `root`, at most one for each line."""
    files = sorted(
        path.relative_to(root) for folder in ("adpsgd_node", "cli") for path in (root / folder).rglob("*.py")
    )
    kept = [str(file) for file in files if not any(part in str(file) for part in LEFT_OUT)]
    by_line = {(one.file, one.line): one for file in kept for one in possible(file, (root / file).read_text())}
    return random.Random(seed).sample(sorted(by_line.values()), count)


def possible(file: str, source: str) -> Iterator[Fault]:
    """Yield the faults that fit on one line of a function. Other lines run at import, where no test is named."""
    lines = source.encode().split(b"\n")
    for node in _in_functions(ast.parse(source), inside=False):
        if getattr(node, "lineno", None) is None or node.lineno != node.end_lineno:
            continue
        line = lines[node.lineno - 1]
        place = (file, node.lineno, node.col_offset, node.end_col_offset)
        original = line[node.col_offset : node.end_col_offset].decode()
        if isinstance(node, ast.Compare) and len(node.ops) == 1:
            flipped = ast.Compare(node.left, [FLIPPED[type(node.ops[0])]()], node.comparators)
            yield Fault(*place, original, ast.unparse(flipped))
        elif _can_be_dropped(node) and not line[: node.col_offset].strip():
            yield Fault(*place, original, "")


def _in_functions(node: ast.AST, *, inside: bool) -> Iterator[ast.AST]:
    """Yield the nodes in function bodies, without assertions, and without f-strings, whose columns are not exact."""
    if isinstance(node, ast.Assert | ast.JoinedStr):
        return
    if inside:
        yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in node.body if is_function else ast.iter_child_nodes(node):
        yield from _in_functions(child, inside=inside or is_function)


def _can_be_dropped(node: ast.AST) -> bool:
    """Return whether a statement only has effects. Dropping the assignment of a local name would just crash."""
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Call | ast.Await)
    if isinstance(node, ast.Assign):
        return all(isinstance(target, ast.Attribute | ast.Subscript) for target in node.targets)
    return isinstance(node, ast.AugAssign | ast.Raise)


def build_in(root: Path, faults: Sequence[Fault]) -> None:
    """Write the faults into the product under `root`, all switched off. Raises `ValueError` if a line has changed."""
    (root / SWITCH).write_text(SWITCH_SOURCE)
    for number, fault in enumerate(faults):
        lines = (root / fault.file).read_bytes().split(b"\n")
        line = lines[fault.line - 1]
        if line[fault.start : fault.stop].decode() != fault.original:
            raise ValueError(f"{fault.file}:{fault.line} has changed: draw the faults again, in a new folder")
        lines[fault.line - 1] = line[: fault.start] + fault.switchable(number).encode() + line[fault.stop :]
        (root / fault.file).write_bytes(b"\n".join(lines))
