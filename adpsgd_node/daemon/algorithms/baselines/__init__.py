"""The algorithms that AD-PSGD is compared with. In each of them, a step waits for other nodes.

- `allreduce`: the trainers average their gradients directly. The daemons only assemble the fixed group of nodes for
  that, with `rendezvous`.
- `d_psgd`: after each step, a node averages its model with all its neighbors, by the same exchanges as in AD-PSGD.
- `a_psgd`: after each step, a node pushes its update to parameter servers, and pulls their parameters. `server` is such
  a server, and `server_connection` is a worker's stream to one server.
"""
