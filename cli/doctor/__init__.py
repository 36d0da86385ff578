"""Implement `adpsgd-node doctor`, which checks whether a node could train here before one is started.

`command` takes the options of `up`, and prints each result as it comes (`finding`). `examine` runs the checks:

- `file`: the key or certificate, and the folders that the node writes to;
- `imports`: whether this machine has the modules that the script imports;
- `port`: whether the node's name and ports are free;
- `seed`: whether the seeds, the addresses at which a node looks for its run, would accept this node;
- `reachability`: the delay and both rates of the link to each seed, and whether the seed can connect back;
- `code`: whether a seed has the same files, arguments and packages;
- `machine`: memory, file descriptors, disk and congestion control.

The seeds come before memory and disk, as they know the size of the run's model. The checks of credentials, ports and
seeds use the daemon's own code and calls, so that they fail where a node would.

If nothing has failed, `trial` starts a real node with a tiny model. It comes last, as it takes longest and would
disturb the measurements of the network.
"""
