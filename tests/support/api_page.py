"""Write the reference of the Python interface in `docs/reference/api.md` from its docstrings: `make docs` runs it."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
import re
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import adpsgd_node
from adpsgd_node.integrations import lightning, transformers

__all__ = ["PAGE", "with_reference"]

PAGE = Path(__file__).parents[2] / "docs/reference/api.md"

BEGIN = "<!-- reference -->\n"
END = "<!-- end -->"
WIDTH = 120
LONGEST_SIGNATURE = 100
"""Longer signatures have one parameter per line."""


def with_reference(text: str) -> str:
    """Return the page with the current reference between its marks. Raises `ValueError` if a mark is missing."""
    above, begun, rest = text.partition(BEGIN)
    _, ended, below = rest.partition(END)
    if not (begun and ended):
        raise ValueError(f"{PAGE.name} has no place for the reference: write {BEGIN}{END}")
    return "".join([above, begun, "\n", "\n".join(_reference()), "\n", ended, below])


def _reference() -> Iterator[str]:
    yield from _entry("## join", "adpsgd_node.join", adpsgd_node.join)
    yield from _entry("## epoch_is_skipped", "adpsgd_node.epoch_is_skipped", adpsgd_node.epoch_is_skipped)
    yield "## Node\n"
    yield from _text(adpsgd_node.Node)
    public = {name: member for name, member in vars(adpsgd_node.Node).items() if not name.startswith("_")}
    yield "### Attributes\n"
    yield from _properties(adpsgd_node.Node)
    yield ""
    for name, member in public.items():
        if not isinstance(member, property):
            yield from _entry(f"### {name}", f"node.{name}", member)
    for kind in (adpsgd_node.Progress, adpsgd_node.Result):
        yield f"## {kind.__name__}\n"
        yield from _text(kind)
        yield from _fields(kind)
    yield from _class("## ProgressLR", "adpsgd_node.ProgressLR", adpsgd_node.ProgressLR)
    for title, module in (("Transformers", transformers), ("Lightning", lightning)):
        callback = module.AdpsgdCallback
        yield from _class(f"## Callback for {title}", f"{module.__name__}.AdpsgdCallback", callback)


def _entry(heading: str, name: str, function: Callable[..., Any]) -> Iterator[str]:
    yield f"{heading}\n"
    yield _code(_signature(name, function))
    yield from _text(function)


def _class(heading: str, name: str, kind: type[Any]) -> Iterator[str]:
    """Describe a class that users create themselves."""
    yield f"{heading}\n"
    yield _code(_signature(name, kind.__init__, returns=False))
    yield from _text(kind)
    if kind.__init__.__doc__:
        yield from _text(kind.__init__)


def _fields(kind: type[Any]) -> Iterator[str]:
    """List the fields of a dataclass with the docstring under each, which Python does not keep."""
    (body,) = (node.body for node in ast.parse(inspect.getsource(kind)).body if isinstance(node, ast.ClassDef))
    texts: dict[str, str] = {}
    for field_or_text, below in itertools.pairwise(body):
        match field_or_text, below:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                texts[name] = text
    for field in dataclasses.fields(kind):
        yield _wrapped(f"`{field.name}: {field.type}`: {texts[field.name]}", "- ")
    yield from _properties(kind)
    yield ""


def _properties(kind: type[Any]) -> Iterator[str]:
    """List the public properties of a class."""
    for name, member in vars(kind).items():
        if isinstance(member, property) and not name.startswith("_"):
            annotation = inspect.signature(_getter(member)).return_annotation
            yield _wrapped(f"`{name}: {annotation}`: {inspect.getdoc(member)}", "- ")


def _getter(member: property) -> Callable[..., Any]:
    assert member.fget is not None, "it can be read"
    return member.fget


def _signature(name: str, function: Callable[..., Any], *, returns: bool = True) -> str:
    signature = inspect.signature(function)
    parameters = [
        one.replace(annotation=_Plain(one.annotation)) for one in signature.parameters.values() if one.name != "self"
    ]
    result = f" -> {signature.return_annotation}" if returns else ""
    line = name + str(signature.replace(parameters=parameters, return_annotation=signature.empty)) + result
    if len(line) <= LONGEST_SIGNATURE:
        return line
    lines: list[str] = []
    for one in parameters:
        if one.kind is one.KEYWORD_ONLY and "    *," not in lines:
            lines.append("    *,")
        lines.append(f"    {one},")
    return "\n".join([f"{name}(", *lines, f"){result}"])


class _Plain:
    """An annotation that `inspect` shows without quotation marks."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


def _code(text: str) -> str:
    return f"```python\n{text}\n```\n"


def _text(documented: Any) -> Iterator[str]:
    """Turn a docstring into Markdown: indented paragraphs become code, descriptions of parameters a list."""
    text = inspect.getdoc(documented)
    assert text, f"{documented} has no docstring"
    for block in text.split("\n\n"):
        if block.startswith("    "):
            yield _code(textwrap.dedent(block))
        elif re.match(r"\w+: ", block) and block.split(":")[0] in _parameters(documented):
            for entry in re.split(r"\n(?! )", block):
                name, _, meaning = entry.partition(": ")
                yield _wrapped(f"`{name}`: {meaning}", "- ")
            yield ""
        else:
            yield _wrapped(block) + "\n"


def _parameters(documented: Any) -> set[str]:
    return set(inspect.signature(documented).parameters) if inspect.isfunction(documented) else set()


def _wrapped(text: str, mark: str = "") -> str:
    return textwrap.fill(
        " ".join(text.split()),
        WIDTH,
        initial_indent=mark,
        subsequent_indent=" " * len(mark),
        break_long_words=False,
        break_on_hyphens=False,
    )


if __name__ == "__main__":
    PAGE.write_text(with_reference(PAGE.read_text()))
