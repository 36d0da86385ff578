"""Show only the most needed options in a command's --help, in groups; `--help-all` shows every one."""

from __future__ import annotations

import contextlib
import copy
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

import typer

from adpsgd_cli.typer_app import Command

ESSENTIAL: Mapping[str, Mapping[str, tuple[str, str]]] = {
    "The run": {
        "auto": ("", "Run a script for one machine unchanged."),
        "epochs": ("X", "As far as one machine in X epochs; or --steps N."),
        "samples": ("N", "Train until all nodes together processed N samples."),
        "fresh": ("", "Start the run again, untrained; its old files are moved, not deleted."),
        "run": ("NAME", "Name of the run; nodes of other runs are refused."),
    },
    "Other machines": {
        "invite": ("", "Let other machines join, and print the command for them: ADPSGD_JOIN=TOKEN adpsgd-node up ..."),
        "advertise": ("HOST:PORT", "Public address of this node, if a router or provider maps its port 7400."),
        "seeds": ("HOST:PORT,...", "Nodes to join, instead of those in the token, as at the end of a tunnel."),
        "listen": ("HOST:PORT", "Listen here; default: port 7400, for other machines with --invite or a token."),
    },
    "This node": {
        "name": ("NAME", "Name of this node; default: the host name."),
        "output": ("FOLDER", "For model, checkpoints and log; default: runs/RUN/NAME."),
        "ranks": ("N|auto", "Train on N GPUs of this machine in step, as torchrun does."),
        "per_gpu": ("", "Start a node for each GPU of this machine."),
        "config": ("FILE", "Read settings from a file; adpsgd-node init writes one."),
        "module": ("", "SCRIPT is a module name."),
    },
}
"""The options that most users need: group, then name, then placeholder of the value and help text."""

_ALL = "adpsgd.help-all"
_EPILOG = "--help-all lists every option and the exit codes."


def _show_all(context: typer.Context, wanted: bool) -> None:
    if wanted:
        context.meta[_ALL] = True
        typer.echo(context.get_help(), color=context.color)
        raise typer.Exit


HELP_ALL = inspect.Parameter(
    "help_all",
    inspect.Parameter.KEYWORD_ONLY,
    default=typer.Option(
        False, "--help-all", callback=_show_all, is_eager=True, show_default=False, help="Show every option, and exit."
    ),
    annotation=bool,
)


def without_help_all(given: Mapping[str, object]) -> dict[str, object]:
    """Return a command's arguments without `HELP_ALL`, which its callback has handled."""
    return {name: value for name, value in given.items() if name != HELP_ALL.name}


class ShortHelpCommand(Command):
    """A command whose --help shows only the options in `ESSENTIAL`."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        if ctx.meta.get(_ALL):
            super().format_help(ctx, formatter)
            return
        with self._shortened():
            super().format_help(ctx, formatter)

    @contextlib.contextmanager
    def _shortened(self) -> Iterator[None]:
        """Leave the command only its arguments and the options in `ESSENTIAL` while the block runs."""
        params, epilog = self.params, self.epilog
        by_name = {param.name: param for param in params}
        self.params = [param for param in params if param.param_type_name == "argument" or param.name == HELP_ALL.name]
        self.params += [
            _described(by_name[name], group, *texts)
            for group, options in ESSENTIAL.items()
            for name, texts in options.items()
            if name in by_name
        ]
        self.epilog = _EPILOG
        try:
            yield
        finally:
            self.params, self.epilog = params, epilog


def _described(option: Any, group: str, takes: str, meaning: str) -> Any:
    """Return an option as the short help shows it."""
    shown = copy.copy(option)
    shown.rich_help_panel, shown.help, shown.metavar, shown.secondary_opts = group, meaning, takes or None, []
    return shown
