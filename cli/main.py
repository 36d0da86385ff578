"""Build and run the `adpsgd-node` command line, and define its `version` command and `--version` option.

Only the module of the command that runs is imported.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Annotated

import typer

from adpsgd_cli.misplaced_token import hide_token, refuse_misplaced_token
from adpsgd_cli.typer_app import TyperApp
from adpsgd_node.config import configure_grpc
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import PROTOCOL_VERSION, RELEASE

_EPILOG = "The exit codes are listed in the manual: docs/reference/exit-codes.md#exit-codes"

_MODULES: Mapping[str, str] = {
    "up": "up.command",
    "invite": "node.invite",
    "init": "init",
    "doctor": "doctor.command",
    "demo": "demo.command",
    "compare": "compare.command",
    "status": "node.status",
    "explain": "node.explain",
    "logs": "node.logs",
    "drain": "node.drain",
    "checkpoint": "node.checkpoint",
    "export": "node.export",
    "set": "node.set",
    "runs": "runs",
    "key": "key",
    "simulate": "simulate.command",
    "version": "main",
}
"""Module of each command, in the order of the help."""

_OTHER_NAMES: Mapping[str, str] = {"run": "up", "stop": "drain"}
"""Hidden aliases: what other tools call these commands."""


def version() -> None:
    """Print the version of adpsgd-node and of the protocol its nodes speak."""
    typer.echo(f"adpsgd-node {RELEASE} (protocol {PROTOCOL_VERSION})")


def _end_with_version(wanted: bool) -> None:
    if wanted:
        version()
        raise typer.Exit


def show_version(
    wanted: Annotated[
        bool,
        typer.Option("--version", callback=_end_with_version, is_eager=True, help="Print the version, and exit."),
    ] = False,
) -> None:
    """Accept the options that come before a command."""
    del wanted  # handled by its callback


def build(only: str = "") -> typer.Typer:
    """Build the command line.

    only: the first word that was typed. If it names a command, no other command is built; else all are.
    """
    app = TyperApp(
        help="Train a PyTorch model together with other machines by AD-PSGD: no server, no barrier.",
        epilog=_EPILOG,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(show_version)
    for typed in [only] if only in {**_MODULES, **_OTHER_NAMES} else [*_MODULES, *_OTHER_NAMES]:
        name, hidden = _OTHER_NAMES.get(typed, typed), typed in _OTHER_NAMES
        module = import_module(f"adpsgd_cli.{_MODULES[name]}")
        command = getattr(module, "set_" if name == "set" else name)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        elif name in ("up", "doctor"):
            _add_with_settings(app, command, typed, epilog=_EPILOG if name == "up" else None, hidden=hidden)
        else:
            app.command(typed, epilog=getattr(module, "EPILOG", None), hidden=hidden)(command)
    return app


def _add_with_settings(
    app: typer.Typer, command: Callable[..., None], name: str, *, epilog: str | None, hidden: bool
) -> None:
    """Add a command that takes every node setting as an option, and then a script."""
    from adpsgd_cli.options import suggesting_command, with_settings
    from adpsgd_node.daemon.config.settings import NodeConfig

    # Options end at SCRIPT: everything after it belongs to the script, even words that start with a dash.
    context = {"allow_interspersed_args": False}
    add = app.command(name, cls=suggesting_command(NodeConfig), context_settings=context, epilog=epilog, hidden=hidden)
    add(with_settings(command, NodeConfig))


def main() -> None:
    """Run the command line. An `AdpsgdError` is printed to stderr and ends it with the error's exit code.

    Typer ends an interrupted command with exit code 130.
    """
    configure_grpc()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="surrogateescape")  # a path is printed as it is, even if it is not UTF-8
    try:
        refuse_misplaced_token(sys.argv[1:])
        build(sys.argv[1] if len(sys.argv) > 1 else "")(prog_name="adpsgd-node")
    except AdpsgdError as error:
        print(f"adpsgd-node: {hide_token(str(error))}", file=sys.stderr)
        sys.exit(error.exit_code)
