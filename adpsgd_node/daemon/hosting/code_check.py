"""Refuse an unchanged script whose code or arguments differ from the run's, when its node first joins.

The node without seeds defines the experiment. If there is none, the node that has sent the model does. A former member
only warns (`status/peer_comparison.py`), so that the user can edit a script, and update one node after the other.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from adpsgd_node.core.joining.project_code import CodeDifference
from adpsgd_node.core.membership.member import Member
from adpsgd_node.daemon.joining.adopt import Origin
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.run.experiment import Changes
from adpsgd_node.errors import ExperimentMismatchError

ALL = "all"


def defining_peer(node: DaemonNode, origin: Origin) -> Member | None:
    """Return the peer whose script a new node must have; None if this node itself defines the experiment."""
    session = node.session
    peers = {peer.id: peer for peer in session.membership.peers()}
    candidates = [*sorted(session.peer_offers.without_seeds), origin.donor]
    defining = next((peers[candidate] for candidate in candidates if candidate in peers), None)
    return defining if node.config.network.seeds else None


async def check_code(node: DaemonNode, defining: Member) -> None:
    """Raise `ExperimentMismatchError` if a new node would train something else than the run."""
    difference = await node.session.code.difference_from(defining, node.session.relayed)
    if changes := not_allowed(difference, node.config.trainer.allow_different):
        names = ",".join(map(_plain, (*node.config.trainer.allow_different, *changes.files, *changes.command)))
        raise ExperimentMismatchError(
            f"this node's script differs from that of {defining.name} in {changes}. The nodes could train different "
            "things into one model, so this node does not train. Use the same files and the same arguments on all "
            "machines. If the difference is intended, as for a data path, a batch size or an upload, give this node "
            f"--allow-different {names}"
        )


def not_allowed(difference: CodeDifference, allowed: Sequence[str]) -> Changes:
    """Return the modules and options that differ without the user's word. Configuration files only cause a warning."""
    names = set(map(_plain, allowed))
    if ALL in names:
        return Changes()
    files = tuple(name for name in difference.files if name.endswith(".py") and _plain(name) not in names)
    return Changes(files, tuple(name for name in difference.arguments if _plain(name) not in names)).without_resuming()


def _plain(name: str) -> str:
    """Return a name as one word that a shell leaves alone, so that `--data_dir` and `data-dir` are the same."""
    return re.sub(r"[^\w./]+|_", "-", name).strip("-")
