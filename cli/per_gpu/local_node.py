"""Start a node for each GPU of this machine, and stop them together."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.per_gpu.node_group import NodeCommand, run_together
from adpsgd_cli.per_gpu.usable_gpu import device_environment
from adpsgd_node.config import JOIN_VARIABLE, compose, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.address import split_address
from adpsgd_node.system.processor import usable_processors

THREADS = "OMP_NUM_THREADS"
SEEDS_HERE = 2
"""How many of the first nodes all others join through."""

Given = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class LocalNode:
    """Device and settings of one node."""

    device: str
    """Its GPU, as a value of CUDA_VISIBLE_DEVICES."""
    given: dict[str, object]
    """Its settings by name, in the form that `up` takes."""

    def flags(self) -> list[str]:
        """Return the settings as options of `adpsgd-node up`."""
        flags = []
        for setting in settings(NodeConfig):
            value = self.given.get(setting.name)
            if isinstance(value, bool):
                flags.append(setting.flag if value else f"--no-{setting.flag[2:]}")
            elif value is not None:
                flags.append(f"{setting.flag}={value}")
        return flags


def plan_nodes(devices: Sequence[str], config_path: Path | None, given: Given) -> list[LocalNode]:
    """Return a node for each device, with its own name, ports and folders. Raises `ConfigError`."""
    base = compose(NodeConfig, config_path, given)
    if split_address(base.network.listen)[1] == 0:
        raise ConfigError("--per-gpu needs --listen with a port other than 0: each GPU's node takes the next port")
    addresses = [_shift_port(base.network.advertise or base.network.listen, number) for number in range(len(devices))]
    nodes = []
    for number, device in enumerate(devices):
        name = f"{base.name}-gpu{number}"
        own: dict[str, object] = {
            "name": name,
            "listen": _shift_port(base.network.listen, number),
            "seeds": ",".join([*base.network.seeds, *(a for a in addresses[:SEEDS_HERE] if a != addresses[number])]),
        }
        if base.network.advertise:
            own["advertise"] = addresses[number]
        if base.network.http:
            own["http"] = _shift_port(base.network.http, number)
        if base.output is not None:
            own["output"] = str(base.output / name)
        if base.checkpoint.checkpoints is not None:
            own["checkpoints"] = str(base.checkpoint.checkpoints / name)
        node = LocalNode(device, {**given, **{key: value or None for key, value in own.items()}})
        compose(NodeConfig, config_path, node.given)  # check every node's settings before one is started
        nodes.append(node)
    return nodes


def run_nodes(
    nodes: Sequence[LocalNode], config_path: Path | None, command: Sequence[str], *, invite: bool = False
) -> int:
    """Run the nodes until all have ended, and pass signals on to each. Returns the first exit code that is not 0.

    invite: whether the first node shows a join token.
    """
    file = [] if config_path is None else [f"--config={config_path}"]
    threads = str(max(1, usable_processors(os.environ) // len(nodes)))
    inherited = {name: value for name, value in os.environ.items() if name != JOIN_VARIABLE}  # their options replace it
    return run_together(
        [
            NodeCommand(
                name=str(node.given["name"]),
                arguments=[
                    sys.executable,
                    "-P",
                    "-m",
                    "adpsgd_cli",
                    "up",
                    *file,
                    *node.flags(),
                    *(["--invite"] if invite and node is nodes[0] else []),
                    *command,
                ],
                environment={THREADS: threads, **inherited, **device_environment(node.device)},
                max_restarts=compose(NodeConfig, config_path, node.given).max_restarts,
            )
            for node in nodes
        ]
    )


def _shift_port(address: str, number: int) -> str:
    """Return the address with `number` added to its port; port 0 stays 0."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + number if int(port) else 0}"
