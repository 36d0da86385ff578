"""Decide when a node averages its model, and with which peer.

`ad_psgd` is the main algorithm: steps earn a node exchanges with random neighbors, and training never waits for them.
`baselines` has the algorithms that AD-PSGD is compared with. `terms` defines the options that all nodes must share.

These modules only decide. `core.exchange` has the protocol of a single exchange, `daemon.algorithms` carries the
decisions out, and `trainer.algorithms` has the part that runs in the script's steps.
"""
