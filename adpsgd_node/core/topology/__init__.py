"""Determine which members exchange with each other, from the sorted live members alone.

A topology is a pure function of the names, so nodes that know the same members agree on it without communication, and
it adapts by itself when members come and go.

`contract` defines the interface, and `graphs` the topologies that the user can choose. `reach` then leaves out the
edges over which neither node can call the other, and reports the members that are cut off by that.
"""

from adpsgd_node.core.topology.contract import Topology, metropolis_weight
from adpsgd_node.core.topology.graphs import TOPOLOGIES, Split, split, topology_named
from adpsgd_node.core.topology.reach import Reach, diameter_bound, reach

__all__ = [
    "TOPOLOGIES",
    "Reach",
    "Split",
    "Topology",
    "diameter_bound",
    "metropolis_weight",
    "reach",
    "split",
    "topology_named",
]
