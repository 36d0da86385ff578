"""Find the settings that all nodes of a run must have in common."""

from __future__ import annotations

import enum
from collections.abc import Iterator

from adpsgd_node.config import Setting, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.settings.setting import choice

SHARED = frozenset(
    {
        "auto",
        "batches",
        "without_loader",
        "compute_calls",
        "repeat_calls",
        "thaw",
        "allow_different",
        "adascale",
        "divide",
        "agree_on_epochs",
        "extra_samples",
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
        "wait_for_nodes",
    }
)
"""Settings that must be the same on every node. The target is not one of them: a joining node gets it from the run.
A join token can set these and no others, so none of them may name a file or a program."""
PROTECTION = frozenset({"key_file", "tls_cert", "tls_key", "tls_ca", "insecure"})
"""Settings that say how the nodes recognize each other."""


def changed_settings(config: NodeConfig, names: frozenset[str]) -> Iterator[tuple[Setting, str | bool]]:
    """Yield those of these settings that are not the default, each with its value as on the command line."""
    default = NodeConfig(name=config.name)
    for setting in settings(NodeConfig):
        value = _value(config, setting)
        if setting.name in names and value != _value(default, setting):
            yield setting, value if isinstance(value, bool) else _text(value)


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
