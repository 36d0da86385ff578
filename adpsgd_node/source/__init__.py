"""Read the script's source and its running frames, without running any of its code.

- `syntax` keeps the sources, and `scope` finds the loops, tests and exits of one function.
- `frames` finds the functions that are running, and `values` evaluates an expression with their variables. `formula`
  turns an expression into a function of a counter.
- `loops` reads where a loop begins and ends, `lengths` what the script takes the length of an epoch for, and `reads`
  how the script takes its batches.
- `flow` traces a round of the training loop into a `graph`, from which `uses` lists what the rate and the loss depend
  on. `habits` judges the other branches, and `stages` whether more training follows the loop.
- `accumulation` finds the loops over micro-batches, and `micro_batch_uses` their indices and sums. `step_flow` extends
  `flow` to such a step, and `divisible` has the list of what it may do. `branches` names the branches that it may
  leave out until they run. `gradient_hooks` reads a Trainer's hooks.
- `loop_data` chooses the variables that a restart must give back, from the `updates` in the `loop_code`. `places` reads
  and sets them.

This package does not import torch, as `--auto` uses it before the script has done so.
"""
