"""Create groups of commands whose help shows no type behind a flag: `<bool>` would suggest that it takes a value."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, TypeVar

import typer
from typer.core import TyperCommand, TyperGroup

Function = TypeVar("Function", bound=Callable[..., Any])


class Command(TyperCommand):
    """A command whose flags have no placeholder."""

    def get_params(self, ctx: Any) -> Any:
        return _for_help(super().get_params(ctx))


class Group(TyperGroup):
    """A group of commands whose own flags have no placeholder."""

    def get_params(self, ctx: Any) -> Any:
        return _for_help(super().get_params(ctx))


class TyperApp(typer.Typer):
    """A `Typer` that is a `Group` of `Command`s, unless `cls` names a subclass."""

    def __init__(self, *, cls: type[Group] = Group, **options: Any) -> None:
        super().__init__(cls=cls, **options)

    def command(
        self, name: str | None = None, *, cls: type[TyperCommand] | None = None, **options: Any
    ) -> Callable[[Function], Function]:
        return super().command(name, cls=cls or Command, **options)


def _for_help(params: Any) -> Any:
    """Give each flag an empty placeholder, keep the brackets in help texts, and return all parameters.

    Typer has no setting for the first, and lets rich take a text such as `[wandb]` for a style, which drops it.
    """
    for param in params:
        if getattr(param, "help", None):
            param.help = re.sub(r"(?<!\\)\[(?=[a-z#/@])", r"\\[", param.help)
        if getattr(param, "is_flag", False):
            param.metavar = ""
    return params
