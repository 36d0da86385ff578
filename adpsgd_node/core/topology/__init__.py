"""Determine which members exchange with each other, from the sorted live members alone."""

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
