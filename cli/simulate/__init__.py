"""Implement `adpsgd-node simulate`, which runs the simulators of `adpsgd_node.sim` in virtual time.

`command` defines the group, with the commands `membership` (failure detection) and `faults` (invariants under random
faults). `training` adds the command that simulates throughput and loss, and `plot` draws its results.

The options of `training` come from the simulator's scenario class. So that command is built only when it is used:
importing the simulator would slow down the other commands.
"""
