"""Adapt the trainer's optimizer steps to the algorithm that the run uses.

The node calls a `StepStrategy` at fixed points around each optimizer step, so the step loop itself is the same for all
algorithms. The daemon's half of each algorithm is in `daemon.algorithms`.

- `step_strategy` has the base class, which is also the strategy of AD-PSGD. It only adds the deltas that exchanges with
  other nodes have produced, and never waits, as the daemon averages in the background.
- `baselines` has the strategies of the algorithms that AD-PSGD is compared with. Their steps wait for other nodes.
- `choice` creates the strategy for the algorithm that the daemon names.

A script with several ranks gets its strategy from `trainer.ranks` instead.
"""
