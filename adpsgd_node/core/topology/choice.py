"""Create a topology from the name that the user gives."""

from __future__ import annotations

from adpsgd_node.core.topology.contract import Topology
from adpsgd_node.core.topology.custom import Custom
from adpsgd_node.core.topology.indexed import Complete, Exponential, Hypercube, Ring
from adpsgd_node.errors import ConfigError

_PLACED: dict[str, type[Complete | Exponential | Hypercube | Ring]] = {
    kind.name: kind for kind in (Complete, Exponential, Hypercube, Ring)
}

TOPOLOGIES: tuple[str, ...] = (*_PLACED, Custom.name)
"""The names that `topology_named` accepts."""


def topology_named(name: str, edges: str | None = None) -> Topology:
    """Return the topology called `name`. edges: for `custom` only, written as `a:b,b:c`.

    Raises `ConfigError`, which names the known topologies, or says what is wrong with the edges.
    """
    if name == Custom.name:
        if not edges:
            raise ConfigError(
                "the custom topology needs --edges: write the pairs of nodes that average their models, such as "
                "a:b,b:c."
            )
        return Custom(edges)
    if name not in _PLACED:
        raise ConfigError(f"unknown topology {name!r}: choose one of {', '.join(TOPOLOGIES)}.")
    if edges:
        raise ConfigError(f"the {name} topology takes no --edges: leave --edges out, or choose --topology custom.")
    return _PLACED[name]()
