"""Build the commands for a node whose run is gone or was replaced: to continue from its model, or to give that up.

Neither command needs a join token: what the token has set is given as ordinary options.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from adpsgd_node.config import child_environment
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, NodeConfig
from adpsgd_node.daemon.config.shared_settings import SHARED, changed_settings
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE, command_with, without_option


def continue_command(config: NodeConfig, key_file: Path | None) -> str:
    """Return the command that continues the run from this node's checkpoint, with this node as the one that invites.

    key_file: the key with which this node has trained the run; None: the one in `config`.
    """
    options = ["--seeds="]  # an empty value also resets the seeds of a token, a variable or a file
    if config.network.key_file is not None:
        options = ["--invite", *options, f"--key-file={_short(key_file or config.network.key_file)}"]
    return _command(config, [*options, *["--no-outbound-only"] * config.network.outbound_only])


def drop_command(config: NodeConfig) -> str:
    """Return the command that moves this node's files aside, and joins the run at its seeds."""
    network = config.network
    options = ["--drop-own-model", f"--seeds={','.join(network.seeds)}"]
    if network.key_file is not None:
        options.append(f"--key-file={_short(network.key_file)}")
    if "--per-gpu" not in _typed():
        options += [f"--listen={network.listen}"] * (network.listen != DEFAULT_LISTEN)
        options += [f"--advertise={network.advertise}"] * bool(network.advertise)
        return _command(config, options)
    # The addresses in `config` are those of one GPU's node, so the typed ones, or the token, must give them.
    return command_with(options[:1], typed=_typed(), config=config, by_token=not _names_seeds(_typed()))


def _command(config: NodeConfig, options: Sequence[str]) -> str:
    """Return the typed command with these options, and with the node's name and the run's settings."""
    typed = _typed()
    name = re.sub(r"-gpu\d+$", "", config.name) if "--per-gpu" in typed else config.name
    words = [*typed[:1], *without_option("--join", without_option("--drop-own-model", typed[1:]))]
    return command_with([*options, f"--name={name}", *_shared(config)], typed=words, config=config)


def _typed() -> list[str]:
    """Return the arguments of `adpsgd-node`; if a script has started this node, those that would start the script."""
    typed = shlex.split(child_environment().get(TYPED_VARIABLE, "")) or sys.argv[1:]
    is_typed = typed[:1] in (["up"], ["run"]) and not any(word.startswith("--trainer-fd") for word in typed)
    return typed if is_typed else ["up", "SCRIPT"]


def _names_seeds(typed: Sequence[str]) -> bool:
    return any(word.partition("=")[0] in ("--seeds", "--join") for word in typed)


def _shared(config: NodeConfig) -> Iterator[str]:
    """Yield the settings that a join token carries, as options."""
    for setting, value in changed_settings(config, SHARED):
        if isinstance(value, str):
            yield f"{setting.flag}={value}"
        else:
            yield setting.flag if value else f"--no-{setting.flag[2:]}"


def _short(path: Path) -> Path:
    """Return a path relative to the working directory if it lies there."""
    return path.relative_to(os.getcwd()) if path.is_relative_to(os.getcwd()) else path
