"""The algorithms that AD-PSGD is compared with: all-reduce, D-PSGD and A-PSGD.

Unlike in AD-PSGD, a step of these algorithms waits for other nodes.

- `d_psgd` schedules rounds in which a node exchanges with every neighbor.
- `a_psgd` divides the model among parameter servers, and keeps a server from applying an update twice.
- `world` fixes the set of nodes and their ranks, which A-PSGD and all-reduce need before their first step.
"""
