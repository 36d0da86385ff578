"""Word for users why two nodes cannot work together."""

from __future__ import annotations

from adpsgd_node.ids import PROTOCOL_VERSION, RunId

OTHER_RUN_PREFIX = "run "
"""Beginning of the refusal with which a node of another run answers a request for its model."""


def unreadable(detail: object, sender: str = "the other node") -> str:
    """Return the message about data that a node could not use. detail: what was wrong with it, for a bug report."""
    return (
        f"{sender} sent data that this node could not read; if this message repeats, install the same version of "
        f"adpsgd-node on both nodes (details: {detail})"
    )


def too_long(length: int, most_bytes: int) -> str:
    """Return the message about one from another node that is longer than this node accepts."""
    return (
        f"the other node sent a message of {length} bytes, but this node accepts at most {most_bytes}; if this happens "
        "again, install the same version of adpsgd-node on both nodes"
    )


def protocols_differ(own: str, other: str, protocol: int) -> str:
    """Return why two nodes of these names cannot talk to each other. protocol: that of the other node."""
    return (
        f"{own} and {other} run versions of adpsgd-node that cannot work together: install the same version of "
        f"adpsgd-node on both nodes (protocol version {PROTOCOL_VERSION} on {own}, {protocol} on {other})"
    )


def runs_differ(own: str, own_run: RunId, other: str, other_run: RunId) -> str:
    """Return why two nodes of these names do not train together."""
    return f"{own} belongs to run {own_run!r}, {other} to run {other_run!r}: start both nodes with the same --run"
