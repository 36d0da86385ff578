"""Define the messages of an agreement on a model, and the tree in which the nodes average."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from adpsgd_node.ids import NodeId

NO_ROUND = 0
FINAL_ROUND = 1 << 62
"""The final round follows the final averaging. For the numbers of the others, see `round_at`."""
ROUNDS_AT_POSITION = 4
MAX_KEPT = 5
"""Most models that a node keeps for late nodes, and most moving averages."""
MAX_LISTED = 16

MAX_CHILDREN = 2
MAX_SILENT = 8
"""Most coordinators that a node tries in vain in one round."""

HOLD_S = 0.4
"""How long a coordinator keeps the answer to an arrival back. The caller then asks again, and so notices a freeze."""
CALL_S = HOLD_S + 0.8
"""Time limit of a call to a coordinator."""


def round_at(position: int, *, earlier: int = 0, of_average: bool = False) -> int:
    """Return the number of a round at a position, which is the samples that one machine has trained there.

    A script may use its model and its moving average at one position, in either order, and the numbers must rise.

    earlier: the rounds that the script has had at that position, 0 or 1.
    """
    return ROUNDS_AT_POSITION * position + 2 * earlier + of_average


def is_of_average(number: int) -> bool:
    return number % 2 == 1


class KeptModel(NamedTuple):
    """A model that a script has kept, in a file or in memory."""

    round: int
    steps: int
    """The value of BatchNorm's batch counters in that model. After an agreement, it is the run's steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """Tells a coordinator where a node's script is."""

    source: NodeId
    sequence: int
    """Grows with each change, so that a late report does not replace a newer one. A repeated report keeps it."""
    round: int = NO_ROUND
    """The round in which the node means to take part."""
    or_later: bool = False
    """Whether it may as well come to any later round, as nothing shows where its script validates next."""
    schema: bytes = b""
    has_arrived: bool = False
    """Whether the script has come to the round, and waits."""
    patience_s: float = 0.0
    """How much longer an arrived node waits for others."""
    steps: int = 0
    """The run's steps, as far as the node knows."""
    saved: int = 0
    """In the final round, a digest of the models that the script has in its files."""
    silent: tuple[NodeId, ...] = ()
    """The coordinators that have not answered this node, and for which nobody should wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """One node's place in the tree of a round."""

    key: int = 0
    """Identifies the tree. It is random, as two coordinators must not choose the same."""
    nodes: int = 1
    """Number of nodes in the tree; 1 if this node has missed the round, or is the only one in it."""
    parent: NodeId | None = None
    children: tuple[NodeId, ...] = ()
    steps: int = 0
    """The largest `Report.steps` in the tree."""
    saved_differently: str = ""
    """Name of a node in the tree with another `Report.saved`; empty if all have the same."""


ALONE = Place()


def places_in_tree(key: int, reports: Sequence[Report]) -> dict[NodeId, Place]:
    """Arrange nodes in a binary tree, level by level. Each node calls its parent, so outbound-only ones come last."""
    nodes, steps = [report.source for report in reports], max(report.steps for report in reports)
    first = reports[0]
    unlike_first = next((report.source.name for report in reports if report.saved != first.saved), "")
    return {
        report.source: Place(
            key=key,
            nodes=len(nodes),
            parent=nodes[(index - 1) // MAX_CHILDREN] if index else None,
            children=tuple(nodes[MAX_CHILDREN * index + 1 : MAX_CHILDREN * (index + 1) + 1]),
            steps=steps,
            saved_differently=unlike_first if report.saved == first.saved else first.source.name,
        )
        for index, report in enumerate(reports)
    }


def most_copies_sent(nodes: int) -> int:
    """Return the most copies of the model that any node sends in a tree of so many nodes: one to each neighbor."""
    return min(MAX_CHILDREN + 1, (nodes + 1) // 2)
