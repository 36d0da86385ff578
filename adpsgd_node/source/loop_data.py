"""Choose the variables of a training loop that a restart cannot compute again, as they stem from earlier models.

| role      | example                                     | found by                                                |
|-----------|---------------------------------------------|---------------------------------------------------------|
| `SCORE`   | `best`                                      | its new value is compared with the old one              |
| `DECIDED` | `waited`, `best_epoch`, a copy of the model | it changes under a condition that depends on a score    |
| `HISTORY` | `losses`                                    | the loop adds to it, and never empties it               |
| `OTHER`   | the last two checkpoints, a smoothed loss   | an epoch reads what the epoch before has left in it     |

Whatever else changes in each step is left alone: a replay computes counters and schedules rightly.
"""

from __future__ import annotations

import ast
import enum
from collections import defaultdict, deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import PurePath
from types import FrameType, FunctionType, ModuleType
from typing import Any

from adpsgd_node.source.loop_code import Code, LoopCode
from adpsgd_node.source.patience import patience_exits
from adpsgd_node.source.places import Place, Places
from adpsgd_node.source.syntax import called_name, function_at, key_of, walk
from adpsgd_node.source.updates import How, Update, cleared_in, names_in, nodes_of, variable_of
from adpsgd_node.system.source_files import is_installed

CONTAINERS = (list, dict, set, deque)
_IN_PLACE = (How.ADD, How.SET_ITEM, How.REMOVE)
_OUTPUT = frozenset({"print", "debug", "info", "warning", "log", "write", "save", "append"})

_Found = list[tuple[Code, Update]]


class Role(enum.Enum):
    """What a variable is to the script; see the table above."""

    SCORE = "score"
    DECIDED = "decided"
    HISTORY = "history"
    OTHER = "other"


@dataclass(frozen=True, slots=True, kw_only=True)
class Variable:
    """A variable that the loop carries."""

    place: Place
    role: Role
    in_place: bool
    """Whether the script changes the object itself, to which other variables may refer as well."""
    in_step: bool
    """Whether the innermost loop changes it."""
    reads_clock: bool
    counts: int
    """1 or -1 for a count of validations without an improvement, by its direction; else 0."""
    group: str
    """Names the one branch or statement that changes the variable, along with others; empty if there are several."""
    guards: bool
    """Whether the variable keeps a branch from running again, which does more than to set plain variables."""


class LoopData:
    """The variables of the running loop. Create it during an optimizer step."""

    def __init__(self, counters: Collection[str], *, by_epochs: bool) -> None:
        """Read the loop.

        counters: the last names of the variables that count the script's steps.
        by_epochs: whether a restarted script goes through each epoch, and so can get its data back at the same one.
        """
        self.counters, self._code = counters, LoopCode()
        self.outer, self.by_epochs = self._code.outer, by_epochs and self._code.depth > 1
        self._updates = defaultdict[str, _Found](list)
        codes = self._code.codes
        for code, update in _without_namesakes(list(self._all_updates()), {code.called_as for code in codes}):
            if update.name not in counters:
                self._updates[update.name].append((code, update))
        self._compared = {name for code in codes for name in code.updates.compared}
        self._ranked = {name for code in codes for name in code.updates.ranked}
        exits = {(one.code.co_filename, at): names for one in codes for at, names in one.updates.exits.items()}
        self._in_exits = set[str]().union(*exits.values())
        self._deciding = self._depending_on({name for name, found in self._updates.items() if self._judges(found)})
        waiting = self._depending_on({name for name in self._deciding if _direction(self._updates.get(name, []))})
        waiting |= self._deciding & {one.called_as for one in codes if one.updates.compared and not one.root}
        looping = {at for at in exits for one in codes if self._ends_loop(one, *at)}
        self.early_exits = {at for at in looping if exits[at] & self._deciding}
        """File and line of each test that may end the training because of a score."""
        self.counted_exits = {at for at in looping if exits[at] & waiting}
        """Those of them that test a count of validations without an improvement."""
        self.outer_exits = {at for at in looping if codes and self._ends_only_outer_loop(codes[0], *at)}
        """File and line of each test that ends the outermost loop."""
        self.patience_exits = patience_exits(codes, waiting)
        self._variables: dict[tuple[Place, type], Variable | None] = {}

    def variables(self, places: Places) -> Iterator[tuple[Variable, Any]]:
        """Yield the variables that the loop carries, each with its present value."""
        for holder, kind in self._code.holders.items():
            found = places.fields(holder)
            for name in [name for name in self._updates if name in found]:
                key = (*holder, name), type(found[name])
                if key not in self._variables:
                    self._variables[key] = self._variable(key[0], kind, key[1])
                if (variable := self._variables[key]) is not None:
                    yield variable, found[name]

    def constant_texts(self, places: Places) -> Iterator[tuple[Place, str]]:
        """Yield the strings and paths that the loop reads, but does not change, such as its output folder."""
        nodes = (one for code in self._code.codes for loop in code.loops for one in ast.walk(loop))
        named = {one.target.id for one in nodes if isinstance(one, ast.NamedExpr)}
        names = self._code.names.difference(self._updates, named)
        for holder in self._code.holders:
            found = places.fields(holder)
            for name in names:
                if issubclass(type(found.get(name)), str | PurePath):
                    yield (*holder, name), str(found[name])

    @staticmethod
    def _ends_loop(code: Code, file: str, line: int) -> bool:
        """Return whether a test belongs to a loop around the step, and not to one beside it, such as a validation's."""
        if file != code.code.co_filename or not code.loops:
            return False
        loops = (one for one in ast.walk(code.loops[0]) if isinstance(one, ast.For | ast.While))
        around = [one for one in loops if one.lineno <= line <= (one.end_lineno or 0)]
        return bool(around) and all(one in code.loops or isinstance(one, ast.For) for one in around)

    @staticmethod
    def _ends_only_outer_loop(code: Code, file: str, line: int) -> bool:
        loops = (one for outer in code.loops[:1] for one in ast.walk(outer) if isinstance(one, ast.For | ast.While))
        around = [one for one in loops if one.lineno <= line <= (one.end_lineno or 0)]
        return file == code.code.co_filename and len(around) == 1

    def _all_updates(self) -> Iterator[tuple[Code, Update]]:
        """Yield all updates. A change of a parameter's object also counts for the argument: `log(history, loss)`."""
        calls = defaultdict[str, list[tuple[Code, ast.Call]]](list)
        for caller in self._code.codes:
            for call in caller.updates.calls:
                calls[called_name(call)].append((caller, call))
        for code in self._code.codes:
            parameters = code.code.co_varnames[code.kind is not None : code.code.co_argcount]
            for update in code.updates.updates:
                yield code, update
                is_passed = update.how in _IN_PLACE and not update.owner and update.name in parameters
                for caller, call in calls[code.called_as] if is_passed else ():
                    given = dict(zip(parameters, call.args, strict=False)) | {k.arg: k.value for k in call.keywords}
                    if update.name in given:
                        name, owner = variable_of(given[update.name])
                        yield caller, replace(update, name=name, owner=owner, line=call.lineno)

    def _judges(self, found: _Found) -> bool:
        """Return whether the updates of one name are those of a score, or of a count that another test sets back."""
        name, updates = found[0][1].name, [update for _, update in found]
        if any(one.keeps_best for one in updates):
            return True
        if _direction(found):
            resets = (one for one in updates if one.branch and not one.count)
            return name in self._in_exits and any(name not in one.conditions for one in resets)
        # A history can take the place of a score: `if loss <= min(losses)`.
        if name in self._compared and all(one.how is How.ADD for one in updates):
            return True
        # `losses[epoch] = loss`. A table that each step fills has the priorities of samples, or the like.
        is_by_epochs = all(code.depth_at(one.line) < self._code.depth for code, one in found)
        return name in self._ranked and is_by_epochs and all(one.how is How.SET_ITEM for one in updates)

    def _depending_on(self, names: set[str]) -> set[str]:
        """Add the variables that change under a condition on these names, and the functions that use any of them."""
        size = 0
        while size < (size := len(names)):
            names |= {name for name, found in self._updates.items() if any(one.conditions & names for _, one in found)}
            for code in self._code.codes:
                changed = (one.name for one in code.updates.updates if one.owner or not one.is_fresh)
                if not names.isdisjoint([*changed, *code.updates.compared, *map(called_name, code.updates.calls)]):
                    names |= set() if code.root else {code.called_as}
        return names

    def _variable(self, place: Place, holder: type, kind: type) -> Variable | None:
        """Return the variable at a place, if the loop carries it. holder, kind: the classes of its owner and value."""
        found = [(code, one) for code, one in self._updates[place[-1]] if _may_change(code, one, place, holder)]
        is_container = issubclass(kind, CONTAINERS) or kind.__name__ in ("ndarray", "DataFrame")
        if not is_container:  # `meter.update(loss)` is no update of `meter`
            found = [each for each in found if each[1].how not in (How.ADD, How.REMOVE)]
        resets = [each for each in found if each[1].is_fresh and not (each[1].branch or self._is_decided(each))]
        reset_at = max((code.depth_at(one.line) for code, one in resets), default=0)
        if not (found := [(code, one) for code, one in found if code.depth_at(one.line) > reset_at]):
            return None
        others = [update for code, update in found if not _counts_each_step(code, update)]
        if len(others) < len(found) and not any(update.conditions for update in others):
            return None  # a count of steps, whatever its branch seems to depend on
        in_step = any(code.depth_at(one.line) >= self._code.depth for code, one in found)
        if (role := self._role(found, is_container=is_container, in_step=in_step, is_reset=bool(resets))) is None:
            return None
        if role is Role.SCORE and place[-1] not in self._compared and self._has_new_owner(place):
            return None  # such as the maximum in a meter of one epoch's losses
        counts = _direction(found) or _direction(self._updates[place[-1]])
        # `epoch += 1` ends each round of `while True:`. An earlier `continue` makes it seem to depend on the score.
        is_conditional = any(update.branch is not None or update.has_test for _, update in found)
        if not is_conditional and all(code.loops and update.count for code, update in found):
            counts = 0
        groups = {
            key_of(code.module, update.branch) if update.branch else f"{code.module}:{update.line}"
            for code, update in found
        }
        tested = (update.branch for _, update in found if update.branch and update.name in update.conditions)
        return Variable(
            place=place,
            role=role,
            in_place=any(one.how in _IN_PLACE for _, one in found),
            in_step=in_step,
            reads_clock=any(one.reads_clock for _, one in found),
            counts=counts if role is not Role.OTHER else 0,
            group=min(groups) if len(groups) == 1 else "",
            guards=role is not Role.SCORE
            and len(groups) == 1
            and any(self._has_effect(branch.body) for branch in tested),
        )

    def _has_new_owner(self, place: Place) -> bool:
        """Return whether a variable belongs to an object that the loop replaces in each round."""
        of_owner = self._updates.get(place[1], []) if place[2:] else []
        assignments = (one for code, one in of_owner if code.root == place[0] and code.depth_at(one.line))
        return any(one.is_fresh and not (one.owner or one.branch) for one in assignments)

    def _has_effect(self, statements: list[ast.stmt], depth: int = 0) -> bool:
        """Return whether statements may change more than variables, parameter groups and files, as by unfreezing."""
        for node in walk(statements):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) != "self"
            ):
                return True
            if isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
                if (name := called_name(call)) in _OUTPUT:
                    continue
                own = [function_at(code.code) for code in self._code.codes if code.called_as == name and depth < 3]
                if not own or any(not function or self._has_effect(function.body, depth + 1) for function in own):
                    return True
        return False

    def _is_decided(self, found: tuple[Code, Update]) -> bool:
        """Return whether a score decides on an update, apart from the result of a call that is used at once."""
        update = found[1]
        functions = {one.called_as for one in self._code.codes if update.is_fresh and not update.branch}
        return update.keeps_best or bool((update.conditions - functions) & self._deciding)

    def _role(self, found: _Found, *, is_container: bool, in_step: bool, is_reset: bool) -> Role | None:
        (code, first), ways = found[0], {one.how for _, one in found}
        if self._judges(found) and not (is_reset and is_container):
            return Role.DECIDED if _direction(found) else Role.SCORE
        if any(map(self._is_decided, found)):
            if ways == {How.ACCUMULATE} and not (_direction(found) or first.branch):  # `best = validate(best)`
                return Role.SCORE
            return Role.DECIDED if any(_outlives_branch(*each) for each in found) else None
        if first.name in cleared_in(code.code.co_filename) or (in_step and is_reset) or How.LOAD in ways:
            return None
        if is_container and How.ASSIGN not in ways:
            is_ring = {How.ADD, How.SET_ITEM} <= ways
            if in_step and (is_ring or self._goes_with_a_count(code, first)):
                return None
            is_setting = not in_step and all(one.adjusts_item for _, one in found)
            return Role.OTHER if is_setting or How.REMOVE in ways else Role.HISTORY
        # The skipped epochs count themselves, and a sum that the script compares may be the time of this start.
        is_count = ways == {How.ACCUMULATE} and (_direction(found) or first.name in self._in_exits)
        is_left_alone = is_count or in_step or not self.by_epochs or is_installed(code.code.co_filename)
        return None if is_left_alone or all(one.is_fresh for _, one in found) else Role.OTHER

    def _goes_with_a_count(self, code: Code, update: Update) -> bool:
        """Return whether the script relies on one entry for each step that it counts: `plot(range(steps), losses)`."""
        counts = {name for name, found in self._updates.items() if _direction(found)}
        for node in nodes_of(code.code.co_filename):
            is_use = isinstance(node, ast.BinOp | ast.Subscript | ast.Call) and node.lineno != update.line
            names = names_in(node) if counts and is_use else frozenset()
            if update.name in names and names & counts and (type(node) is not ast.Call or names & {"range", "arange"}):
                return True
        return False


def _direction(found: _Found) -> int:
    return next((update.count for _, update in found if update.count), 0)


def _without_namesakes(found: _Found, functions: set[str]) -> Iterator[tuple[Code, Update]]:
    """Yield the updates, each with only those conditions that may stand for something that the loop changes.

    Variables are known by their last names. But `self.args` is not the local variable `args` of another function, and
    the function `iter` is not the key `"iter"`. In a large project, such namesakes let all seem to depend on a score.

    functions: the names of the functions that were read.
    """
    shared = {update.name for code, update in found if update.owner or update.name not in _locals_of(code)}
    only_local = {update.name for _, update in found} - shared - functions
    for code, update in found:
        namesakes = (update.conditions & only_local) - _locals_of(code)
        yield code, replace(update, conditions=(update.conditions - namesakes) | ({update.call} & functions))


def _locals_of(code: Code) -> set[str]:
    return {*code.code.co_varnames, *code.code.co_cellvars, *code.code.co_freevars}


def _counts_each_step(code: Code, update: Update) -> bool:
    """Return whether an update counts in the very branch that makes the step, as a count does with accumulation."""
    if update.branch is None or not update.count or update.has_test:
        return False
    arms = (arm for arm in (update.branch.body, update.branch.orelse) if arm)
    spans = (range(arm[0].lineno, (arm[-1].end_lineno or 0) + 1) for arm in arms)
    return any(code.line in span and update.line in span for span in spans)


def _may_change(code: Code, update: Update, place: Place, holder: type) -> bool:
    """Return whether an update may be one of the variable at this place, whose owner is of the class `holder`."""
    if update.owner:
        return holder is code.kind if update.owner == "self" and code.kind else len(place) > 2
    if update.name in code.code.co_freevars:
        return holder is FunctionType or (holder is FrameType and place[0] == code.root)
    if code.root != code.module and update.name in (*code.code.co_varnames, *code.code.co_cellvars):
        return place[:-1] == (code.root,)
    return holder is ModuleType and place[0] == code.module


def _outlives_branch(code: Code, update: Update) -> bool:
    """Return False for a name that only the branch which assigns it reads, as `state` before `torch.save(state)`."""
    if update.owner or not update.is_fresh or not code.loops or (branch := update.branch) is None:
        return True
    is_local = update.name in code.code.co_varnames and (function := function_at(code.code)) is not None
    nodes = list(ast.walk(function)) if is_local and function else nodes_of(code.code.co_filename)
    of_branch = set(ast.walk(branch))
    # A function that is defined before the loop may run after it.
    later = (one for one in nodes[1:] if type(one) is ast.FunctionDef or getattr(one, "lineno", 0) > branch.lineno)
    reads = (one for node in later for one in ast.walk(node) if isinstance(one, ast.Name) and one not in of_branch)
    return any(one.id == update.name and isinstance(one.ctx, ast.Load) for one in reads)
