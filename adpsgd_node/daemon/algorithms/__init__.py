"""The daemon's side of each training algorithm: what a node does before, between and after its trainer's steps.

The rest of the daemon calls one `Algorithm` object, so that it need not branch on `--algorithm`.

- `algorithm` defines that class. The class itself is AD-PSGD, where no step waits for another node.
- `baselines` has subclasses for the algorithms that AD-PSGD is compared with: all-reduce, D-PSGD and A-PSGD. In each of
  them a step waits for other nodes.
- `choice` maps the value of `--algorithm` to the class.

An algorithm has two more parts. Its rules, without I/O, are in `core.algorithms`, and what happens inside
`optimizer.step()` is in `trainer.algorithms`.
"""
