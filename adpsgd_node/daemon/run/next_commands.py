"""Build the commands that a node tells its user to type next: to start it again, to continue its run, or to rejoin.

Each is the command that the user has typed, with the variables that stood in front of it, and with some options
changed. None needs a join token or holds one: what the token has set is given as ordinary options.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from adpsgd_node.config import ENVIRONMENT_PREFIX, JOIN_VARIABLE, settings
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, NodeConfig
from adpsgd_node.daemon.config.shared_settings import SHARED, changed_settings
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE, command_with, without_option

PREFIX_VARIABLE = "_ADPSGD_TYPED_PREFIX"
"""Carries the typed variables to the nodes of `--per-gpu` and `--detach`, as `TYPED_VARIABLE` does the arguments."""

_OTHER_VARIABLES = (f"{ENVIRONMENT_PREFIX}CONFIG", "CUDA_VISIBLE_DEVICES")


class _Typed(NamedTuple):
    """What the user has typed to start this node."""

    prefix: str
    """The variables that may have stood in front of the command, which the shell does not remember."""
    arguments: list[str]
    """Those of `adpsgd-node`; empty if a script has started this node."""


class StartCommand(NamedTuple):
    """The command that starts a node again; both forms are empty if `up` has not started the node."""

    true: str = ""
    """With the script's arguments, which may be secrets."""
    shown: str = ""
    """With a placeholder for those arguments, for logs and messages."""


NO_COMMAND = StartCommand()


def again_command(config: NodeConfig, from_token: Mapping[str, object]) -> StartCommand:
    """Return the command that starts this node again.

    from_token: the settings that a join token has led to, such as the seeds and the key's file.
    """
    typed = _typed(from_token)
    return StartCommand(_command(config, typed, (), for_log=False), _command(config, typed, ()))


def continue_command(config: NodeConfig, key_file: Path | None) -> str:
    """Return the command that continues the run from this node's checkpoint, with this node as the one that invites.

    key_file: the key with which this node has trained the run; None: the one in `config`.
    """
    options = ["--seeds="]  # an empty value also resets the seeds of a token, a variable or a file
    if config.network.key_file is not None:
        options = ["--invite", *options, f"--key-file={_short(key_file or config.network.key_file)}"]
    return _command_for_run(config, [*options, *["--no-outbound-only"] * config.network.outbound_only])


def drop_command(config: NodeConfig) -> str:
    """Return the command that moves this node's files aside, and joins the run at its seeds."""
    typed, network = _typed({}), config.network
    if "--per-gpu" in typed.arguments:
        # The addresses in `config` are those of one GPU's node, so the typed ones must give them.
        return _command(config, typed, ["--drop-own-model"])
    options = ["--drop-own-model", f"--seeds={','.join(network.seeds)}"]
    if network.key_file is not None:
        options.append(f"--key-file={_short(network.key_file)}")
    options += [f"--listen={network.listen}"] * (network.listen != DEFAULT_LISTEN)
    options += [f"--advertise={network.advertise}"] * bool(network.advertise)
    return _command_for_run(config, options)


def child_variables(from_token: Mapping[str, object]) -> dict[str, str]:
    """Return the environment for a process that `up` starts with generated options: what was typed, but no token."""
    typed = _typed(from_token)
    inherited = {name: value for name, value in os.environ.items() if name != JOIN_VARIABLE}
    return inherited | {TYPED_VARIABLE: shlex.join(typed.arguments), PREFIX_VARIABLE: typed.prefix}


def as_options(given: Mapping[str, object]) -> list[str]:
    """Return settings, given by name, as options of `adpsgd-node up`."""
    options = []
    for setting in settings(NodeConfig):
        value = given.get(setting.name)
        if isinstance(value, bool):
            options.append(setting.flag if value else f"--no-{setting.flag[2:]}")
        elif value is not None:
            options.append(f"{setting.flag}={value}")
    return options


def _command_for_run(config: NodeConfig, options: Sequence[str]) -> str:
    """Return the typed command with these options, the node's name, and the settings that a join token carries."""
    typed = _typed({})
    name = re.sub(r"-gpu\d+$", "", config.name) if "--per-gpu" in typed.arguments else config.name
    shared = as_options({setting.name: value for setting, value in changed_settings(config, SHARED)})
    typed = typed if typed.arguments else _Typed("", ["up", "SCRIPT"])
    return _command(config, typed, [*options, f"--name={name}", *shared])


def _command(config: NodeConfig, typed: _Typed, options: Sequence[str], *, for_log: bool = True) -> str:
    """Return the typed command with these options, and without `--fresh` and a token. See `command_with`."""
    # The user has given up the model of that start, not the one that this node has trained since.
    arguments = [*typed.arguments[:1], *without_option("--drop-own-model", typed.arguments[1:])]
    command = command_with(options, typed=arguments, config=config, for_log=for_log)
    return command and typed.prefix + command


def _typed(from_token: Mapping[str, object]) -> _Typed:
    """Return what the user has typed, with the settings `from_token` in place of a join token."""
    if handed_over := os.environ.get(TYPED_VARIABLE):
        return _Typed(os.environ.get(PREFIX_VARIABLE, ""), shlex.split(handed_over))
    verb, *arguments = sys.argv[1:] or [""]
    if verb not in ("up", "run") or any(word.startswith("--trainer-fd") for word in arguments):
        return _Typed("", [])
    names = [f"{ENVIRONMENT_PREFIX}{one.name.upper()}" for one in settings(NodeConfig) if one.name != "drop_own_model"]
    given = [name for name in (*names, *_OTHER_VARIABLES) if name in os.environ]
    prefix = "".join(f"{name}={shlex.quote(os.environ[name])} " for name in given)
    return _Typed(prefix, [verb, *as_options(from_token), *without_option("--join", arguments)])


def _short(path: Path) -> Path:
    """Return a path relative to the working directory if it lies there."""
    return path.relative_to(os.getcwd()) if path.is_relative_to(os.getcwd()) else path
