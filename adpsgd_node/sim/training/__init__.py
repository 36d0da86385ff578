"""Simulate how fast AD-PSGD and the baseline algorithms train, on a given set of machines and links.

A `scenario` holds the settings. `run` creates the simulation of the scenario's algorithm, runs it in virtual time, and
summarizes the result. The algorithms are in `ad_psgd` and `baselines`. They share these parts, so that their results
can be compared:

- `base` has their base class, and draws step times that are the same under every algorithm.
- `link` gives the latency and bandwidth between nodes, and the times of transfers.
- `objective` is the loss: a quadratic with noisy gradients, whose optimum is known.
- `record` collects steps, traffic, loss and the distance between the models.

Unlike `sim.cluster`, this simulator does not run the protocols message by message.
"""
