"""Create a command-line option for every setting of a configuration class, with the docstring of its field as help.

That makes many options. So a command's `--help` shows only the most needed ones, in groups, and `--help-all` shows all.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import dataclasses
import enum
import functools
import inspect
import itertools
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Optional, TypeVar, Union, get_args, get_origin

import typer
from typer.core import TyperCommand

from adpsgd_cli.typer_app import Command
from adpsgd_node.config import Setting, settings
from adpsgd_node.settings.setting import SettingError, choice, convert

Choice = TypeVar("Choice", bound=enum.Enum)

_METAVARS = {int: "INT", float: "FLOAT"}
_NODE_PANEL = "Node"

ESSENTIAL: Mapping[str, Mapping[str, tuple[str, str]]] = {
    "The run": {
        "auto": ("", "Run a script for one machine unchanged."),
        "epochs": ("X", "As far as one machine in X epochs; or --steps N."),
        "fresh": ("", "Start the run again, untrained; its old files are moved, not deleted."),
        "run": ("NAME", "Name of the run; nodes of other runs are refused."),
    },
    "Other machines": {
        "invite": ("", "Let other machines join, and print the command for them: ADPSGD_JOIN=TOKEN adpsgd-node up ..."),
        "metered": ("", "Send far fewer bytes, as traffic costs money."),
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
        "detach": ("", "Run in the background, so that the node outlives the terminal."),
    },
}
"""The options that most users need, by group and name. Each has the placeholder of its value, and its help text."""

_ALL = "adpsgd.help-all"
_EPILOG = "--help-all lists the other options."


def _show_all(context: typer.Context, wanted: bool) -> None:
    if wanted:
        context.meta[_ALL] = True
        typer.echo(context.get_help(), color=context.color)
        raise typer.Exit


HELP_ALL = inspect.Parameter(
    "help_all",
    inspect.Parameter.KEYWORD_ONLY,
    default=typer.Option(
        False, "--help-all", callback=_show_all, is_eager=True, show_default=False, help="Show more options, and exit."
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


@dataclass(frozen=True, slots=True)
class DescribedSetting:
    """A setting with its help text."""

    setting: Setting
    meaning: str
    """The docstring under its field, as Markdown."""
    default: str
    """The default as a user would write it; empty if there is none."""


def with_settings(command: Callable[..., None], config_class: type[Any]) -> Callable[..., None]:
    """Add an option for each setting to a command that takes `**given`; one that was not given is None.

    Values stay text: `config.compose` converts them, so that flags, environment and TOML share one set of errors. A
    list's option may be repeated: its values are joined into one list. An option in `config_class.removed` is
    ignored with a note, as stored commands have it.
    """
    signature = inspect.signature(command, eval_str=True)
    own = [parameter for parameter in signature.parameters.values() if parameter.kind is not parameter.VAR_KEYWORD]
    removed = {path[-1]: reason for path, reason in getattr(config_class, "removed", {}).items()}
    parameters = [*own, HELP_ALL, *_options(config_class), *map(_removed_option, removed)]
    lists = {setting.name for setting in settings(config_class) if _is_list(setting)}

    @functools.wraps(command)
    def offered(**given: object) -> None:
        known = without_help_all(given)
        for name, reason in removed.items():
            if known.pop(name) is not None:
                print(f"adpsgd-node: --{name} is ignored, as {reason}. Leave it out", file=sys.stderr)
        command(**{name: _joined(value) if name in lists else value for name, value in known.items()})

    # typer reads both the signature and the annotations.
    offered.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    offered.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return offered


def quantity_parser(name: str, kind: Any, least: float) -> Callable[[object], Any]:
    """Return a `parser` for an option outside the configuration classes, which accepts units as settings do.

    kind: the quantity, such as `Seconds`; least: the smallest value allowed.
    """

    def read(value: object) -> Any:
        number: Any = convert(name, kind, value)
        if number < least:
            raise SettingError(name, number, f"{least:g} or more")
        return number

    return read


def parse_choice(name: str, kind: type[Choice], text: str) -> Choice:
    """Return the member of `kind` that an option names. Raises `SettingError`, as for a setting.

    The option itself must take text: some releases of typer turn every enum member that a `parser` returns into None.
    """
    read = convert(name, kind, text)
    assert isinstance(read, kind)
    return read


def suggesting_command(config_class: type[Any]) -> type[TyperCommand]:
    """Return a command class that suggests the right option for a name in `config_class.other_names`."""
    other_names: Mapping[str, str] = getattr(config_class, "other_names", {})
    flags = {setting.name: setting.flag for setting in settings(config_class)}

    class AdvisingCommand(ShortHelpCommand):
        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            try:
                return super().parse_args(ctx, args)
            except Exception as error:  # NoSuchOption is defined by click or by typer, depending on the version
                other = getattr(error, "option_name", "").lstrip("-").replace("-", "_")
                if hasattr(error, "possibilities") and other in other_names:
                    error.possibilities = [flags[other_names[other]]]
                raise

    return AdvisingCommand


def described(config_class: type[Any]) -> Iterator[DescribedSetting]:
    """List the settings of a configuration class with their descriptions."""
    texts: dict[type[Any], dict[str, str]] = {}
    for setting in settings(config_class):
        of_owner = texts.setdefault(setting.owner, _field_docstrings(setting.owner))
        yield DescribedSetting(setting, of_owner.get(setting.name, ""), _default_text(setting))


def _options(config_class: type[Any]) -> Iterator[inspect.Parameter]:
    """Yield the parameter of a typer command for each setting."""
    for offered in described(config_class):
        setting = offered.setting
        panel = setting.topic.capitalize() or _NODE_PANEL
        flag = setting.flag
        is_flag = setting.is_switch
        option = typer.Option(
            None,
            f"{flag}/--no-{flag[2:]}" if is_flag else flag,
            help=offered.meaning.replace("`", "") + (f" (default: {offered.default})" if offered.default else ""),
            metavar=None
            if is_flag
            else "SECONDS"
            if setting.name.endswith("_s") and not setting.name.endswith("_per_s")
            else _metavar(setting.type),
            rich_help_panel=panel,
            show_default=False,
            hidden=setting.is_hidden,
        )
        annotation: Any = Optional[bool] if is_flag else Optional[str]  # noqa: UP045 - typer wants it evaluated
        if _is_list(setting):
            annotation = Optional[list[str]]  # noqa: UP045
        yield inspect.Parameter(setting.name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=annotation)


def _removed_option(name: str) -> inspect.Parameter:
    """Return the parameter of an option that takes a value, and that no help shows."""
    option = typer.Option(None, f"--{name}", hidden=True)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=Optional[str])  # noqa: UP045


def _is_list(setting: Setting) -> bool:
    return get_origin(setting.type) is tuple and get_args(setting.type)[-1] is Ellipsis


def _joined(texts: Any) -> str | None:
    """Join the values of a list's option, which may be repeated, with commas; None if it was not given."""
    return ",".join(texts) if texts else None


def _field_docstrings(owner: type[Any]) -> dict[str, str]:
    """Return the docstring under each field of a dataclass, read from the source: Python does not keep it."""
    texts: dict[str, str] = {}
    body = _class_bodies(owner.__module__)[owner.__name__]
    for field, below in itertools.pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name):
            match below:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    texts[field.target.id] = " ".join(text.split())
    return texts


@functools.cache
def _class_bodies(module: str) -> dict[str, list[ast.stmt]]:
    """Return the statements in each class of a module, by the class's name."""
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node.body for node in tree.body if isinstance(node, ast.ClassDef)}


def _default_text(setting: Setting) -> str:
    """Return a setting's default as a user would write it; empty if there is none to show."""
    (field,) = (field for field in dataclasses.fields(setting.owner) if field.name == setting.name)
    default = field.default
    if default is dataclasses.MISSING or default is None or default is False or default in ("", ()):
        return ""
    return choice(default) if isinstance(default, enum.Enum) else str(default)


def _metavar(kind: Any) -> str:
    """Return the placeholder for a value of this type in the help, such as INT."""
    kind = getattr(kind, "__supertype__", kind)
    if get_origin(kind) in (Union, types.UnionType):
        return _metavar(get_args(kind)[0])
    if get_origin(kind) is tuple:
        return "LIST"
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return "|".join(choice(member) for member in kind)
    return _METAVARS.get(kind, "TEXT")
