"""Build the command that starts a node again, which the node shows at its end. It needs no token, and holds none."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping

from adpsgd_node.config import ENVIRONMENT_PREFIX, JOIN_VARIABLE, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE, command_with, without_option

AGAIN_VARIABLE = "_ADPSGD_AGAIN"
"""Carries that command to the nodes of `--per-gpu` and `--detach`, whose own arguments are generated."""

_OTHER_VARIABLES = (f"{ENVIRONMENT_PREFIX}CONFIG", "CUDA_VISIBLE_DEVICES")


def command_again(config: NodeConfig, from_token: Mapping[str, object]) -> str:
    """Return the shell command that the user has typed, without `--fresh` and secrets.

    from_token: the settings that a join token has led to, such as the seeds and the key's file. They replace the token.
    """
    if handed_over := os.environ.pop(AGAIN_VARIABLE, ""):
        return handed_over
    # A variable may have stood in front of the command, and the shell does not remember it then.
    names = [*(f"{ENVIRONMENT_PREFIX}{setting.name.upper()}" for setting in settings(NodeConfig)), *_OTHER_VARIABLES]
    variables = [f"{name}={shlex.quote(os.environ[name])}" for name in names if name in os.environ]
    verb, *arguments = _typed(from_token)
    # The user has given up the model of that start, not the one that this node has trained since.
    command = command_with((), typed=[verb, *without_option("--drop-own-model", arguments)], config=config)
    return command and " ".join([*variables, command])


def child_variables(again: str, from_token: Mapping[str, object]) -> dict[str, str]:
    """Return the environment for a process that `up` starts with generated options: what was typed, but no token."""
    inherited = {name: value for name, value in os.environ.items() if name != JOIN_VARIABLE}
    return {TYPED_VARIABLE: shlex.join(_typed(from_token)), **inherited, AGAIN_VARIABLE: again}


def _typed(from_token: Mapping[str, object]) -> list[str]:
    """Return the arguments of `adpsgd-node`, with ordinary options in place of a join token."""
    return [sys.argv[1], *as_options(from_token), *without_option("--join", sys.argv[2:])]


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
