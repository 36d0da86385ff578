"""The protocols and decisions of a node, without I/O.

Nothing here uses a clock, a thread or a socket: the caller passes in the time, random generators and received messages,
and carries out what is returned. So the daemon and the simulator (`sim`) run the same code, and the same inputs always
give the same result.

The packages hold the larger protocols:

- `membership` finds out which nodes are alive, and `topology` which of them are neighbors.
- `algorithms` decides when to average and with whom, and `exchange` how two nodes average their models once.
- `assignment` decides which node trains on which samples, and `loop` follows the script's training loop.

The main modules, in the order in which a node needs them:

- `adoption` chooses where the first parameters come from, and `fetch` plans their download from peers.
- `run_state`, `progress` and `best` hold what all nodes know of the run. They merge in any order, so no node leads.
- `gain` scales the learning rate; `age` and `outlier` find nodes whose model is stale or whose loss is far off.
- `agreement` decides when the models agree after the last step, and `leaving` divides the time of a node that leaves.
"""
