"""Report what a node does: its log, the output of its script, and its metrics.

`log` formats events as lines of text or JSON. `node_output` sends these lines, and those of the script, to the node's
stdout and stderr, and copies them to a file of limited size. `output` writes to the streams from a thread, so that a
stopped terminal or a full pipe blocks neither the event loop nor the trainer.

`metrics` counts what the node does, for Prometheus. `node_state` adds the node's phase, readiness and problems.

Curves for TensorBoard and similar services are the job of `tracking`.
"""
