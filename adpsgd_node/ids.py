"""Define the identifiers that nodes send to each other: node, address, run, schema, release and protocol.

A node is identified by its name *and* its boot number: a pod may come back with the same name and a new address, and a
new pod may get a dead one's address, so neither name nor address alone identifies a process.
"""

from __future__ import annotations

import functools
import re
from typing import NamedTuple, NewType

RELEASE = "0.9.0"
"""Version of the code that this process runs. The installed metadata would not do: pip may replace it meanwhile."""

PROTOCOL_VERSION = 3
"""Version of the peer protocol, raised whenever the meaning of a message changes. Nodes with different versions refuse
each other and say why."""

MAX_NAME_LENGTH = 63
"""Longest node or run name, in characters (that of a DNS label)."""

MAX_BOOT = (1 << 63) - 1
"""Largest valid boot number; a file or message with a larger one is rejected."""

Address = NewType("Address", str)
"""`host:port` of a node's gRPC server; IPv6 hosts in brackets."""

RunId = NewType("RunId", str)
"""Name of one training job."""

SchemaHash = NewType("SchemaHash", bytes)
"""SHA-256 over names, shapes, dtypes and segments of all exchanged tensors: 32 bytes."""

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")


class NodeId(NamedTuple):
    """One process of a node: the node's name, and the number of the process.

    A tuple, because ids are keys of most tables: Python hashes and compares tuples much faster than dataclasses.
    """

    name: str
    boot: int
    """Larger for each later process of the same node."""

    def __str__(self) -> str:
        return f"{self.name}#{self.boot}"


@functools.lru_cache(1024)  # every message repeats the same few names
def valid_name(text: str) -> bool:
    """Return whether `text` may name a node or a run: letters, digits, `.`, `_`, `-`; at most 63 characters."""
    return len(text) <= MAX_NAME_LENGTH and _NAME.fullmatch(text) is not None


def numbered_name(name: str, number: int = 2) -> str:
    """Return a name for a further node next to one of this name: `vm` becomes `vm-2`."""
    suffix = f"-{number}"
    return name[: MAX_NAME_LENGTH - len(suffix)] + suffix
