"""Log how another node can join the run that this one has started."""

from __future__ import annotations

import enum
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from adpsgd_node.config import ENVIRONMENT_PREFIX, Setting, settings
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, NodeConfig
from adpsgd_node.daemon.membership.own_address import out_of_reach
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.identity import as_typed
from adpsgd_node.ids import Address, numbered_name
from adpsgd_node.settings.address import is_loopback, split_address
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog

SHARED = frozenset(
    {
        "auto",
        "adascale",
        "scale_lr",
        "leave_out_outliers",
        "run",
        "algorithm",
        "servers",
        "world_size",
        "topology",
        "edges",
        "pairing",
        "chunk_bytes",
        "membership",
        "key_file",
        "tls_cert",
        "tls_key",
        "tls_ca",
        "insecure",
    }
)
"""Settings that must be the same on every node. The target is not one of them: a joining node gets it from the run."""


async def invite(node: DaemonNode, command: Sequence[str] | None) -> None:
    """Log how other nodes can join a run that this node has started, and warn if a seed cannot call this node.

    command: as for `invitation`.
    """
    log, address = EventLog("membership"), node.session.membership.swim.self_member.address
    if seed := await out_of_reach(node.config.network, address):
        log.warning(
            f"the node at {seed}, which --seeds names, is on another machine, and cannot connect to this node at "
            f"{address}, an address for this machine alone: start this node again with --listen 0.0.0.0:7400 and the "
            "--key-file of the other nodes"
        )
    await node.watch.until(lambda: node.phase is not Phase.JOINING)
    if node.session.membership.started_run and not node.run_store.is_finished:
        for sentence in invitation(node.config, address, command):
            log.info(sentence)


def invitation(config: NodeConfig, address: Address, command: Sequence[str] | None) -> tuple[str, ...]:
    """Return sentences with the command that starts the next node.

    address: what peers dial. command: the arguments after the options of `adpsgd-node up`; None: a script has started
    its node itself, and takes its settings from the environment.
    """
    host, _ = split_address(address)
    port = split_address(config.network.listen)[1] or split_address(DEFAULT_LISTEN)[1]
    if not is_loopback(host):
        where = (
            f"copy {config.network.key_file} to that machine, and run on that machine"
            if config.network.key_file
            else "run there"
        )
        key_file = config.network.key_file and Path(config.network.key_file.name)
        there = replace(config, network=replace(config.network, key_file=key_file))
        return (f"to add a machine, {where}: {_line(there, address, f'0.0.0.0:{port}', command)}",)
    secured = config.network.secure or config.network.insecure
    make = "" if secured else "make a key with `adpsgd-node key new run.key`, and "
    key = "" if secured else " --key-file run.key"
    here = _line(config, address, "127.0.0.1:0", command, name=numbered_name(config.name))
    return (
        f"only nodes on this machine can join the run, as this node listens on {host}; to add other machines, "
        f"{make}start this node again with --listen 0.0.0.0:{port}{key}",
        f"to add a node on this machine, run: {here}",
    )


def _line(config: NodeConfig, seed: Address, listen: str, command: Sequence[str] | None, *, name: str = "") -> str:
    """Return the shell command that starts another node.

    `config`: this node's settings, of which it takes over those that all nodes share. `seed`, `listen`, `name`: the new
    node's own settings; an empty name: its default.
    """
    own = {"name": name, "seeds": seed, "listen": listen}
    known = {setting.name: setting for setting in settings(NodeConfig)}
    given = [(known[key], value) for key, value in own.items() if value] + list(_shared(config))
    if command is None:
        variables = [f"{ENVIRONMENT_PREFIX}{setting.name.upper()}={shlex.quote(value)}" for setting, value in given]
        return " ".join([*variables, "python SCRIPT"])
    words = [word for setting, value in given for word in _option(setting, value)]
    return shlex.join(["adpsgd-node", "up", *words, *as_typed(command)])


def _option(setting: Setting, value: str) -> tuple[str, ...]:
    """Return a setting as words of the command line; a switch has no value."""
    if not setting.is_switch:
        return setting.flag, value
    return (setting.flag if value == str(True) else f"--no-{setting.flag[2:]}",)


def _shared(config: NodeConfig) -> Iterator[tuple[Setting, str]]:
    """Yield the settings that every node must share, where they are not the default."""
    default = NodeConfig(name=config.name)
    for setting in settings(NodeConfig):
        value = _value(config, setting)
        if setting.name in SHARED and value != _value(default, setting):
            yield setting, _text(value)


def _value(config: NodeConfig, setting: Setting) -> object:
    """Return what a setting is set to in `config`."""
    value: object = config
    for part in setting.path:
        value = getattr(value, part)
    return value


def _text(value: object) -> str:
    """Return a value as it is written on the command line."""
    if isinstance(value, enum.Enum):
        return choice(value)
    if isinstance(value, tuple):
        return ",".join(":".join(entry) if isinstance(entry, tuple) else str(entry) for entry in value)
    return str(value)
