"""Implement `adpsgd-node demo`, in which several real nodes on this machine train one model together.

`command` reads the options into a `DemoPlan` (`plan`), and `run` carries the plan out:

- `cluster` starts each node as a process of `adpsgd-node up`, kills one half-way if so planned, and stops them all.
- `history` polls the nodes for their status while they train, and plots loss and consensus distance at the end.
- `view` shows the progress, as a live table on a terminal, and as plain lines elsewhere.
- `verdict` compares the models that the nodes have written. The demo succeeds only if these models agree.

Each demo has its own sockets and ports, so its nodes meet no other nodes of this machine. The package `compare` starts
its runs by the same code.
"""
