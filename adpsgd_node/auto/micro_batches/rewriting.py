"""Insert the calls of `hooks` into the loops of a module that may accumulate gradients.

for micro in range(n):              for micro in __parts__.over(KEY, range(n), n):

for i, batch in enumerate(loader):  for i, batch in enumerate(loader):
                                        __parts__.begin(KEY)
    total += loss.item()                total += __parts__.weighted(KEY, loss.item(), ...)
    if (i + 1) % n == 0:                if __parts__.remainder(USE, i, i + 1, n, 0) == 0:

with accelerator.accumulate(model): with __parts__.accelerator(KEY, accelerator).accumulate(model):

if is_bad:                          if is_bad:
                                        __parts__.UNSEEN.get(BRANCH) and __parts__.first_run(BRANCH)
    continue                            continue
                                    else: __parts__.UNSEEN.get(OTHER) and __parts__.first_run(OTHER)
"""

from __future__ import annotations

import ast
import copy
from typing import Any

from adpsgd_node.auto.micro_batches import hooks
from adpsgd_node.auto.micro_batches.rare_branches import BRANCHES, UNSEEN, Branch
from adpsgd_node.auto.micro_batches.window import WINDOWS, Index, Window
from adpsgd_node.source.accumulation import Candidate, Form, ModuleSource, candidates_in
from adpsgd_node.source.branches import Choice, branch_key, choices_in
from adpsgd_node.source.micro_batch_uses import Uses
from adpsgd_node.source.syntax import Function, add_import, key_of, located, variables

_HOOKS = "__parts__"


class MicroBatchRewriter(ast.NodeTransformer):
    """Reads a module as the user wrote it, and rewrites it after the other rewriters have."""

    def __init__(self, tree: ast.Module, path: str) -> None:
        self._tree, self._path, source = tree, path, ModuleSource(tree)
        self._found = [(one, Uses(source, one)) for one in candidates_in(source)]
        choices = choices_in(source, (candidate for candidate, _ in self._found)) if self._found else []
        self._choices = {choice: choice.test for choice in choices}
        """Each `if` whose branches report their first run, with its test as the user wrote it."""
        self._wrappers: dict[ast.AST, tuple[str, list[Any], list[Any]]] = {}
        """For each expression, the hook that gets it, with the arguments before and after the expression."""

    def rewrite(self) -> bool:
        """Insert the calls, and add the loops to `WINDOWS`. Return whether there were any."""
        for candidate, uses in self._found:
            self._add(candidate, uses)
        if self._found:
            self.visit(self._tree)
            for choice, test in self._choices.items():
                self._watch(choice, test)
            add_import(self._tree, hooks.__name__, _HOOKS)
        return bool(self._found)

    def place_of(self, increment: ast.stmt, amount: ast.expr) -> tuple[str, int | None]:
        """Return the key of the loop whose divided steps may weight an increment, and the number of its amount.

        The number is None for an increment that runs once in a step or period. The key is empty if no step weights it.
        """
        for candidate, uses in self._found:
            key = key_of(self._path, candidate.region)
            if amount in uses.amounts:
                return key, uses.amounts.index(amount)
            if uses.is_periodic(increment):
                return key, None
        return "", None

    def visit(self, node: Any) -> Any:
        self.generic_visit(node)
        if node in self._wrappers:
            hook, before, after = self._wrappers.pop(node)
            given = [node.left, node.right] if hook == "remainder" else [node]
            node = located(_call(hook, *before, *given, *after), node)
        return node

    def _add(self, candidate: Candidate, uses: Uses) -> None:
        region: Any = candidate.region
        key = key_of(self._path, region)
        window = WINDOWS[key] = Window(key=key, form=candidate.form, file=self._path, line=candidate.mark.lineno)
        if candidate.form is Form.INNER_LOOP:
            self._wrap(region.iter, "over", [key], [candidate.number])
        else:
            at = int(isinstance(region, Function) and ast.get_docstring(region, clean=False) is not None)
            region.body.insert(at, located(ast.Expr(_call("begin", key)), region.body[at]))
        if not uses.has_plain_gate:
            window.obstacle = "does not simply count the micro-batches"
            return
        if candidate.form is Form.ACCELERATE:
            self._wrap(candidate.mark.func.value, "accelerator", [key], [])
        for number, use in enumerate(uses.indices):
            restarts = uses.restarts_in_each_step(use.index)
            is_argument = isinstance(region, Function) and use.index in (one.arg for one in region.args.args)
            window.indices[use.index] = Index(restarts=restarts, is_argument=is_argument)
            # After a loop without any round, only the operand itself is sure to exist.
            is_set = use.operand.lineno <= region.end_lineno or use.index in variables(use.operand)
            value = ast.parse(use.index if is_set else "None", mode="eval").body
            for node in ast.walk(value):
                ast.copy_location(node, use.operand)
            before = [(key, number, use.index, use.is_gate), value]
            self._wrap(use.modulo or use.operand, "remainder" if use.modulo else "index", before, [use.wanted])
        for number, amount in enumerate(uses.amounts):
            self._wrap(amount, "weighted", [key], [number, amount in uses.after_backward])

    def _watch(self, choice: Choice, test: ast.expr) -> None:
        for side, holds in (("body", True), ("orelse", False)):
            key, other = branch_key(self._path, test, holds=holds), branch_key(self._path, test, holds=not holds)
            BRANCHES[key], UNSEEN[key] = Branch(file=self._path, line=test.lineno, other=other), True
            is_unseen = _call("UNSEEN", key)
            is_unseen.func = ast.Attribute(is_unseen.func, "get", ast.Load())
            report = located(ast.BoolOp(ast.And(), [is_unseen, _call("first_run", key)]), test)
            if isinstance(choice, ast.If):
                getattr(choice, side).insert(0, located(ast.Expr(report), test))
            else:  # the report is never true
                setattr(choice, side, located(ast.BoolOp(ast.Or(), [report, getattr(choice, side)]), choice))

    def _wrap(self, node: ast.AST, hook: str, before: list[Any], after: list[Any]) -> None:
        self._wrappers.setdefault(node, (hook, before, copy.deepcopy(after)))


def _call(hook: str, *arguments: Any) -> ast.Call:
    given = [one if isinstance(one, ast.expr) else ast.Constant(one) for one in arguments]
    return ast.Call(ast.Attribute(ast.Name(_HOOKS, ast.Load()), hook, ast.Load()), given, [])
