"""Tell from a script's source whether it joins the run by itself, so that `--auto` has nothing to patch."""

from __future__ import annotations

import ast
import warnings

_PACKAGE = "adpsgd_node"
_JOINING = ("join", "AdpsgdCallback")


def joins_itself(source: bytes) -> bool:
    """Return whether a script calls `join` or `AdpsgdCallback` of this package, under whatever name it imports them."""
    if _PACKAGE.encode() not in source:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):  # Python gives these warnings again when it runs the script
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # the same holds for these errors
        return False
    imported: dict[str, str] = {}  # the full name of what each variable was imported as
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if alias.name != "*":
                    imported[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                elif node.module == _PACKAGE:
                    imported["join"] = f"{_PACKAGE}.join"
    called = (_full_name(node.func, imported) for node in nodes if isinstance(node, ast.Call))
    return any(name.startswith(f"{_PACKAGE}.") and name.rpartition(".")[2] in _JOINING for name in called)


def _full_name(expression: ast.expr, imported: dict[str, str]) -> str:
    """Return the dotted name that an expression stands for, such as `os.path.join`."""
    if isinstance(expression, ast.Attribute):
        return f"{_full_name(expression.value, imported)}.{expression.attr}"
    return imported.get(expression.id, expression.id) if isinstance(expression, ast.Name) else ""
