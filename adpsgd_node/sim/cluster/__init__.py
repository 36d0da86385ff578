"""Run the protocols of `core` on a simulated cluster with faults, and check that their invariants hold.

The simulation has layers, each of which builds on those before it:

- `network` loses and delays messages, and `transport` adds streams and calls.
- `membership` runs the membership protocol of each process.
- `node` runs the exchanges of one process, with the settings of `setup`; `exchange` combines the nodes into a cluster
  that trains. Parameters are integers, so any change of their sum by exchanges is a bug, never rounding.
- `learning` adds a loss, to test how stale models and nodes with a bad loss are handled.

`assignment` simulates the assignment of samples separately, on the same kind of network, and `agreement` the
agreements on each epoch's model.

`scenario` measures failure detection alone. `fault_scenario` injects the faults of `fault` and `set_back`, ends them,
and checks the invariants. `campaign` repeats such a scenario with many random seeds, and writes transcripts that turn a
failed seed into a regression test.
"""
