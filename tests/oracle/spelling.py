"""Write a script in other words, which train the same under plain Python.

| spelling  | what changes                                                                            |
|-----------|-----------------------------------------------------------------------------------------|
| renamed   | variables, parameters and functions get names that mean nothing                         |
| nested    | each condition of the training stands in another one, or has another one in it          |
| generator | the loop reads its loader through a generator                                           |
| next      | the loop goes over `range(len(loader))`, and takes its batches by `next`                |
| method    | the loop is a method, which gets what it needs as arguments                             |
| module    | the loop is such a function in another file                                             |
| return    | a `return` leaves the loop; only with `method` or `module`                              |
| stages    | the script calls the loop twice, each time for a part of its range; likewise            |
"""

from __future__ import annotations

import ast
import symtable
import textwrap
import zlib
from collections.abc import Collection, Iterator

SCRIPT, MODULE = "train.py", "engine.py"

Loop = ast.For | ast.While

_GENERATOR = """
def logged(iterable):
    count = 0
    for item in iterable:
        yield item
        count += 1
    print(count, "batches")
"""


def respell(head: str, training: str, spelling: Collection[str]) -> dict[str, str]:
    """Return the script's files by name. A spelling that does not fit the script changes nothing.

    head: the definitions before the training, in which only names change.
    """
    tree, files = ast.parse(training), dict[str, str]()
    if "generator" in spelling:
        _wrap_loader(tree)
    if "next" in spelling:
        _take_by_next(tree)
    if "nested" in spelling:
        _nest_conditions(tree)
    if "method" in spelling or "module" in spelling:
        files = _move_loop(head, tree, spelling)
    files[SCRIPT] = head + _text(tree.body)
    return _rename(files) if "renamed" in spelling else files


def new_name(name: str) -> str:
    """Return what a variable is called in the spelling `renamed`."""
    return f"v{zlib.crc32(name.encode())}"


def _text(statements: list[ast.stmt]) -> str:
    return "".join(ast.unparse(one) + "\n" for one in statements)


def _expression(text: str) -> ast.expr:
    return ast.parse(text, mode="eval").body


def _reads_loader(node: ast.AST, *functions: str) -> bool:
    match node:
        case ast.Call(func=ast.Name(function), args=[ast.Name("loader"), *_]):
            return function in functions
    return False


def _wrap_loader(tree: ast.Module) -> None:
    calls = [node for node in ast.walk(tree) if _reads_loader(node, "enumerate", "zip")]
    for call in calls:
        call.args[0] = _expression("logged(loader)")
    tree.body[:0] = ast.parse(_GENERATOR).body if calls else []


def _take_by_next(tree: ast.Module) -> None:
    for outer in [node for node in ast.walk(tree) if isinstance(node, Loop)]:
        for loop in [one for one in outer.body if isinstance(one, ast.For) and _reads_loader(one.iter, "enumerate")]:
            loop.iter = _expression("range(1, len(loader) + 1)" if loop.iter.args[1:] else "range(len(loader))")
            loop.target, batch = loop.target.elts
            loop.body[:0] = ast.parse(f"{batch.id} = next(iterator)").body
            outer.body.insert(outer.body.index(loop), ast.parse("iterator = iter(loader)").body[0])


def _nest_conditions(tree: ast.Module) -> None:
    for branch in [node for node in ast.walk(tree) if isinstance(node, ast.If) and not node.orelse]:
        tests = [branch.test, _expression("BATCH > 0")]
        if isinstance(branch.test, ast.BoolOp) and isinstance(branch.test.op, ast.And):
            tests = branch.test.values
        elif branch.lineno % 2:
            tests.reverse()
        branch.test = tests[0]
        for test in reversed(tests[1:]):
            branch.body = [ast.If(test, branch.body, [])]


def _move_loop(head: str, tree: ast.Module, spelling: Collection[str]) -> dict[str, str]:
    """Replace the script's first outermost loop by calls of a function; return the further file, if there is one."""
    loop = next((one for one in tree.body if isinstance(one, Loop)), None)
    if loop is None:  # a Trainer has the loop
        return {}
    at = tree.body.index(loop)
    names = [node for node in ast.walk(loop) if isinstance(node, ast.Name)]
    before = symtable.symtable(head + _text(tree.body[:at]), SCRIPT, "exec").get_symbols()
    # From Python 3.12 on, the table also has the variables of comprehensions.
    inner = {id(node) for one in ast.walk(loop) if isinstance(one, ast.comprehension) for node in ast.walk(one.target)}
    used = {node.id for node in names} - {node.id for node in names if id(node) in inner}
    given = sorted(used & {one.get_name() for one in before if one.is_assigned()})
    changed = sorted({node.id for node in names if isinstance(node.ctx, ast.Store)}.intersection(given))
    if "method" in spelling:  # constants and functions stay global
        given = [name for name in given if name in (*changed, "model", "optimizer", "scheduler", "loader")]
    parameters, calls, result = given, [given], ""
    if "stages" in spelling and isinstance(loop, ast.For) and (limits := _range_of(loop)) and not any(_exits(loop)):
        middle = f"max({limits[0]}, {limits[1]} // 3)"
        parameters, calls = ["begin", "end", *given], [[limits[0], middle, *given], [middle, limits[1], *given]]
        loop.iter, result = _expression("range(begin, end)"), ", ".join(changed)
    elif "return" in spelling:
        _leave_by_return(loop)
    own = ["self"] * ("method" in spelling)
    body = _text([loop]) + f"return {result}\n" * bool(result)
    function = f"def fit({', '.join(own + parameters)}):\n{textwrap.indent(body, '    ')}"
    if "method" in spelling:
        owner, files = "network", {}  # a name that suggests a model, and not a trainer
        text = f"class Learner:\n{textwrap.indent(function, '    ')}{owner} = Learner()\n"
    else:
        imports = "".join(line for line in head.splitlines(keepends=True) if line.startswith(("import ", "from ")))
        owner, files = MODULE.removesuffix(".py"), {MODULE: imports + function}
        text = f"import {owner}\n"
    text += "".join(f"{result} = " * bool(result) + f"{owner}.fit({', '.join(call)})\n" for call in calls)
    tree.body[at : at + 1] = ast.parse(text).body
    return files


def _range_of(loop: ast.For) -> list[str]:
    """Return the beginning and the end of a loop over a range; nothing for another loop."""
    match loop.iter:
        case ast.Call(func=ast.Name("range"), args=limits):
            return ["0", *map(ast.unparse, limits)][-2:]
    return []


def _exits(block: Loop | ast.If) -> Iterator[ast.If]:
    """Yield the branches whose `break` leaves this loop, or an inner loop after which this loop does nothing."""
    for one in block.body:
        if isinstance(one, ast.Break):
            yield block
        elif isinstance(one, ast.If) or (isinstance(one, Loop) and block.body == [one]):
            yield from _exits(one)


def _leave_by_return(loop: Loop) -> None:
    if exits := list(_exits(loop)):
        for branch in exits:
            branch.body[-1] = ast.Return()
    elif isinstance(loop, ast.While):
        loop.body.insert(0, ast.If(ast.UnaryOp(ast.Not(), loop.test), [ast.Return()], []))
        loop.test = ast.Constant(value=True)
    elif (limits := _range_of(loop)) and loop.target.id != "_":
        loop.body.append(ast.If(_expression(f"{loop.target.id} + 1 >= {limits[1]}"), [ast.Return()], []))


def _rename(files: dict[str, str]) -> dict[str, str]:
    """Rename all but what libraries may know by name: classes, methods, and attributes that no class declares."""
    trees = {name: ast.parse(text) for name, text in files.items()}
    nodes = [node for tree in trees.values() for node in ast.walk(tree)]
    members = [one for node in nodes if isinstance(node, ast.ClassDef) for one in node.body]
    attributes = {one.targets[0].id for one in members if isinstance(one, ast.Assign)}
    functions = [one for one in trees[SCRIPT].body if isinstance(one, ast.FunctionDef)]
    names = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    names |= {node.arg for node in nodes if isinstance(node, ast.arg)} | {one.name for one in functions}
    names -= {"self", *("inputs", "labels", "rows") * ("from transformers" in files[SCRIPT])}  # a batch's keys
    for function in functions:
        function.name = new_name(function.name)
    for node in nodes:
        match node:
            case ast.Name(name) if name in names:
                node.id = new_name(name)
            case ast.arg(name) if name in names:
                node.arg = new_name(name)
            case ast.Global():
                node.names = [new_name(name) if name in names else name for name in node.names]
            case ast.Attribute(ast.Name("self"), name) if name in attributes:
                node.attr = new_name(name)
    return {name: _text(tree.body) for name, tree in trees.items()}
