"""Print, as JSON, every name that a user's program, unit file or dashboard may hold on to.

It finds them in whichever program PYTHONPATH leads to, the released one or ours, and uses only modules that both have.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import json
from collections.abc import Iterator
from typing import Any, get_args

import typer.main

import adpsgd_node
from adpsgd_cli import main as cli
from adpsgd_node import errors
from adpsgd_node.config import settings
from adpsgd_node.telemetry.metrics import Metrics


def commands() -> Iterator[str]:
    """Yield each command with each of its options, such as `up --name`."""
    pending = [("", typer.main.get_command(cli.build()))]
    while pending:
        path, command = pending.pop()
        if path:
            yield path
        pending += [(f"{path} {name}".strip(), inner) for name, inner in getattr(command, "commands", {}).items()]
        for parameter in command.params:
            yield from (f"{path} {flag}".strip() for flag in (*parameter.opts, *parameter.secondary_opts))


def node_config() -> Any:
    """Return the class of a node's settings, wherever it stands."""
    if hasattr(cli, "NodeConfig"):
        return cli.NodeConfig
    return importlib.import_module("adpsgd_node.daemon.config.settings").NodeConfig


def configuration() -> Iterator[str]:
    """Yield each setting as in a TOML file and as a variable, with its allowed values."""
    for setting in settings(node_config()):
        yield f"toml {'.'.join(setting.path)}"
        yield f"variable ADPSGD_{setting.name.upper()}"
        for kind in (setting.type, *get_args(setting.type)):
            if isinstance(kind, type) and issubclass(kind, enum.Enum):
                yield from (f"toml {'.'.join(setting.path)} = {choice.name.lower()}" for choice in kind)


def metrics() -> Iterator[str]:
    """Yield each metric of a node that has just started, with its labels and their values, except the version."""
    for line in Metrics(version="any").render().decode().splitlines():
        if not line.startswith("#"):
            yield line.rpartition(" ")[0]
        elif line.startswith("# TYPE"):
            yield line.removeprefix("# TYPE ")


def python() -> Iterator[str]:
    """Yield the names that a script may import, call and read."""
    yield from (f"adpsgd_node.{name}" for name in adpsgd_node.__all__)
    for name, parameter in inspect.signature(adpsgd_node.join).parameters.items():
        yield f"join({name}={parameter.default!r})" if parameter.default is not parameter.empty else f"join({name})"
    yield from (f"Node.{name}" for name in dir(adpsgd_node.Node) if not name.startswith("_"))
    yield from (f"Node.log({name})" for name in inspect.signature(adpsgd_node.Node.log).parameters if name != "self")
    for kind in (adpsgd_node.Progress, adpsgd_node.Result):
        yield from (f"{kind.__name__}.{field.name}" for field in dataclasses.fields(kind))


def arguments() -> Iterator[str]:
    """Yield the arguments of the public functions and methods, with their places and defaults."""
    methods = {f"Node.{name}": one for name, one in vars(adpsgd_node.Node).items() if inspect.isfunction(one)}
    functions = {name: one for name, one in methods.items() if not name.startswith("Node._")}
    functions |= {"join": adpsgd_node.join, "ProgressLR": getattr(adpsgd_node, "ProgressLR", None)}
    for name, function in functions.items():
        for place, one in enumerate(inspect.signature(function).parameters.values() if function else ()):
            yield f"{name}({one.name})"
            if one.kind is one.POSITIONAL_OR_KEYWORD or one.name == "self":  # no program passes `self` by name
                yield f"{name}({one.name}) is number {place}"
            if one.default is not one.empty:
                yield f"{name}({one.name}={one.default!r})"


def exit_codes() -> Iterator[str]:
    """Yield each error with its code and its base classes."""
    for name in errors.__all__:
        kind: Any = getattr(errors, name)
        yield f"{name} = {kind.exit_code}"
        yield from (f"{name} is a {base.__name__}" for base in kind.__mro__[1:] if base.__name__ in errors.__all__)


def interface() -> dict[str, list[str]]:
    return {
        "commands": sorted(set(commands())),
        "configuration": sorted(set(configuration())),
        "metrics": sorted(set(metrics())),
        "python": sorted(set(python())),
        "arguments": sorted(set(arguments())),
        "errors": sorted(set(exit_codes())),
    }


if __name__ == "__main__":
    print(json.dumps(interface()))
