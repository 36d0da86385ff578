"""Divide the steps of an unchanged loop that accumulates gradients, also one of Accelerate.

The script's number of micro-batches stays as it is. A divided step ends after fewer of them, and its last micro-batch
stands for those that are left out. Its gradients, and the script's sums over its micro-batches, get the weight
that makes them as large as in a whole step.

- `source/accumulation.py` finds the loops, and `source/micro_batch_uses.py` what has to be adjusted in them.
- `rewriting` inserts calls of `hooks`, which pass them on to the loop's `Window`.
- `dividing` checks a whole step against the list in `source/divisible.py`, gives each step the part that the run
  wants, and goes on checking. `rare_branches` tells it when a branch runs that the check has left out.
"""
