"""Read the script's source and its running frames, without running any of its code.

- `syntax` keeps the sources, and `scope` finds the loops and exits of one function.
- `frames` finds the functions that are running, and `values` evaluates an expression with their variables. `formula`
  turns the condition of an exit into a function of a counter.
- `loops` reads where a loop begins and ends, `lengths` what the script takes the length of an epoch for, and `reads`
  how the script takes its batches.
- `outer_loops` finds the loops over folds or trials, `stages` whether more training follows a loop, and `patience` the
  script's early stopping. `gradient_hooks` reads a Trainer's hooks.
- `loop_data` chooses the variables that a restart must give back, from the `updates` in the `loop_code`. `places` reads
  and sets them.

This package does not import torch, as `--auto` uses it before the script has done so.
"""
