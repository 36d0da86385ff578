"""Word for users why two nodes cannot work together."""

from __future__ import annotations

from adpsgd_node.ids import PROTOCOL_VERSION, RELEASE, RunId

OTHER_RUN_PREFIX = "run "
"""Beginning of the refusal with which a node of another run answers a request for its model."""

UPGRADE = "stop all nodes, install the same release on each, and start them all again"
"""What to do about nodes of different protocols."""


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


def name_release(version: str) -> str:
    """Return the words for the release that another process states. version: empty if it states none."""
    return f"adpsgd-node {version}" if version else "another release"


def protocols_differ(own: str, other: str, protocol: int, version: str = "") -> str:
    """Return why two nodes of these names cannot train together, and how to upgrade.

    protocol, version: those of the other node; 0 and empty if it has not stated them.
    """
    theirs = name_release(version) + (f" (protocol {protocol})" if protocol else " with another protocol")
    return (
        f"{own} runs adpsgd-node {RELEASE} (protocol {PROTOCOL_VERSION}), but {other} runs {theirs}. To upgrade, "
        f"{UPGRADE}; the run goes on from its checkpoints. On Kubernetes, scale the StatefulSet to 0, set its image, "
        "and scale it up when all pods have ended"
    )


def runs_differ(own: str, own_run: RunId, other: str, other_run: RunId) -> str:
    """Return why two nodes of these names do not train together."""
    return f"{own} belongs to run {own_run!r}, {other} to run {other_run!r}: start both nodes with the same --run"
