"""Find and name the branches of a training loop, of which the rewritten code notes whether they have run.

Each `if`, and each `a if test else b`, has two *branches*, even if it has no `else`.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable

from adpsgd_node.source.accumulation import Candidate, ModuleSource
from adpsgd_node.source.syntax import Function, Loop, key_of, walk

Choice = ast.If | ast.IfExp

_TRAINING = ("backward", "step", "zero_grad")


def choices_in(source: ModuleSource, candidates: Iterable[Candidate]) -> list[Choice]:
    """Return the choices in the loops over micro-batches, and in a module's other loops and functions that train."""
    blocks = (node.body for node in source.parents if isinstance(node, Loop | Function))
    training = [block for block in blocks if any(source.calls(block, method) for method in _TRAINING)]
    training += [candidate.region.body for candidate in candidates]
    return list(dict.fromkeys(node for block in training for node in walk(block) if isinstance(node, Choice)))


def branch_key(file: str, test: ast.expr, *, holds: bool) -> str:
    """Return the name of the branch that runs if a test holds, or fails. `a` and `a and b` differ in their ends."""
    return f"{key_of(file, test)}:{test.end_lineno}:{test.end_col_offset}:{holds}"
