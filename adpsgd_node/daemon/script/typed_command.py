"""Show the command that has started this node with other options, so that the user can copy it from a warning.

Any argument of the script may be a secret, so a command for a log has a placeholder instead of these arguments.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Sequence

from adpsgd_node.config import JOIN_VARIABLE, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.text import shell_join

RELAYED_VARIABLE = "_ADPSGD_RELAYED"
"""Set for a node whose output `--detach` passes on to a terminal, so that it writes sentences, not its log."""
TYPED_VARIABLE = "_ADPSGD_TYPED"
"""Carries the arguments that the user has typed to the nodes of `--per-gpu`, whose own arguments are generated."""

_TARGETS = ("--epochs", "--samples", "--steps")
_REPEATED = ("--batches",)
_SWITCHES = ("-m", "--invite", "--fresh", "--per-gpu", "--detach")
"""The options of `up` that take no value, and are not settings."""
ARGUMENTS = "<arguments>"
"""Stands for the script's arguments. A shell refuses a command with it, so that no script starts without them."""


def combined(earlier: Sequence[str], options: Sequence[str]) -> list[str]:
    """Return the options of a warning together with those of earlier warnings that they do not replace."""
    added, _ = _split(options)
    replaced = {_flag(option) for option in added if _flag(option) not in _REPEATED}
    if replaced.intersection(_TARGETS):
        replaced.update(_TARGETS)
    kept = [one for one in _split(earlier)[0] if _flag(one) not in replaced and one not in added]
    return [word for option in (*kept, *added) for word in option]


def command_with(
    options: Sequence[str], *, typed: Sequence[str], config: NodeConfig, by_token: bool = False, for_log: bool = True
) -> str:
    """Return this node's shell command with `options` added, without a token; empty if `up` has not started the node.

    An option replaces its earlier value, and a target replaces the other targets. `--fresh` is left out, as the command
    is meant to continue the run.

    typed: the arguments of `adpsgd-node`.
    by_token: whether the environment has a join token, for which the command gets a placeholder.
    for_log: whether the command gets a placeholder for the script's arguments.
    """
    if not typed or typed[0] not in ("up", "run"):
        return ""
    own, script = _split(typed[1:])
    added, _ = _split(options)
    replaced = {_flag(option) for option in added}
    values = {one.flag: functools.reduce(getattr, one.path, config) for one in settings(NodeConfig)}
    if replaced.intersection(_TARGETS):
        # An empty value resets a target that comes from the environment or from a file.
        elsewhere = set(_TARGETS) - replaced - {_flag(option) for option in own}
        added += [[f"{flag}="] for flag in sorted(elsewhere) if values[flag] is not None]
        replaced.update(_TARGETS)
    for flag in replaced.intersection(_REPEATED):
        earlier: Sequence[str] = values[flag]  # type: ignore[assignment]
        added[:0] = [[flag, name] for name in earlier if [flag, name] not in added]
    kept = [_without_token(option) for option in own if _flag(option) not in {*replaced, "--fresh"}]
    words = [word for option in sorted([*kept, *added], key=lambda option: option == ["-m"]) for word in option]
    join = without_arguments if for_log else shell_join
    return f"{JOIN_VARIABLE}=TOKEN " * by_token + f"adpsgd-node {typed[0]} {join([*words, *script])}".rstrip()


def without_arguments(words: Sequence[str]) -> str:
    """Return arguments of `up` for a shell, with a placeholder for those that go to the script."""
    _, script = _split(words)
    arguments = script[2:] if script and script[0] == "--" else script[1:]
    return shell_join(words[: len(words) - len(arguments)]) + f" {ARGUMENTS}" * bool(arguments)


def without_option(flag: str, words: Sequence[str]) -> list[str]:
    """Return arguments of `up` without one of its options and its value. The script's arguments all stay."""
    own, script = _split(words)
    return [*(word for option in own if _flag(option) != flag for word in option), *script]


def _split(words: Sequence[str]) -> tuple[list[list[str]], Sequence[str]]:
    """Split arguments of `up` into its options, each with its value, and the script with its arguments."""
    switches = {*_SWITCHES, *(setting.flag for setting in settings(NodeConfig) if setting.is_switch)}
    options: list[list[str]] = []
    while words and words[0].startswith("-") and words[0] != "--":
        count = 1 if "=" in words[0] or _flag(words) in switches else 2
        options.append(list(words[:count]))
        words = words[count:]
    return options, words


def _flag(option: Sequence[str]) -> str:
    """Return the name of an option: `--adascale` for `--no-adascale`, and `--steps` for `--steps=5`."""
    return re.sub("^--no-", "--", option[0].partition("=")[0])


def _without_token(option: list[str]) -> list[str]:
    """Replace the value of `--join` by a placeholder, unless it is the name of a file."""
    is_token = _flag(option) == "--join" and not os.path.isfile(option[-1].removeprefix("--join="))
    return ["--join", "TOKEN"] if is_token else option
