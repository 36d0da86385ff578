"""Simulate clusters of thousands of nodes on one core, in virtual time, with the protocol code of real nodes.

A simulation is a queue of calls on a virtual `clock`, so it never waits. The same random seed repeats a run exactly, so
a failure that was found once can be examined again. There are two simulators, for two questions:

- `cluster`: are the protocols correct under faults? It runs membership, exchanges and the assignment of samples message
  by message, and checks the invariants afterward. The names below come from there.
- `training`: how fast does an algorithm train? It models step times, links and a quadratic loss, and compares AD-PSGD
  with all-reduce, D-PSGD and A-PSGD.

`adpsgd-node simulate` runs both.
"""

from adpsgd_node.sim.clock import Clock
from adpsgd_node.sim.cluster.campaign import Campaign, CampaignReport, run_with_transcript, scenario_of
from adpsgd_node.sim.cluster.exchange import ExchangeSimulation
from adpsgd_node.sim.cluster.fault import EXCHANGE_FAULTS, FaultKind, FaultSchedule
from adpsgd_node.sim.cluster.fault_scenario import FaultRun, FaultScenario
from adpsgd_node.sim.cluster.membership import MemberProcess, MembershipSimulation
from adpsgd_node.sim.cluster.network import Link, Network
from adpsgd_node.sim.cluster.node import ExchangeNode
from adpsgd_node.sim.cluster.scenario import MembershipReport, MembershipScenario
from adpsgd_node.sim.cluster.setup import ExchangeSetup

__all__ = [
    "EXCHANGE_FAULTS",
    "Campaign",
    "CampaignReport",
    "Clock",
    "ExchangeNode",
    "ExchangeSetup",
    "ExchangeSimulation",
    "FaultKind",
    "FaultRun",
    "FaultScenario",
    "FaultSchedule",
    "Link",
    "MemberProcess",
    "MembershipReport",
    "MembershipScenario",
    "MembershipSimulation",
    "Network",
    "run_with_transcript",
    "scenario_of",
]
