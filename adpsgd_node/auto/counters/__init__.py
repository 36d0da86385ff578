"""Make an unchanged script's own step counter show the run's step, and take the run's target from the script's loop.

A script that counts its own steps would make all of them on every node. So when the script is compiled, each
`step += 1` and each `for step in range(...)` is rewritten to ask the node for the next value. The script's learning
rate, evaluation, saving and end then follow the run by themselves.

- `rewriting` compiles the script and the project's modules with calls of `hooks`.
- `hooks` passes each value of a possible counter to its `Site`, which measures whether it grows in step with the
  optimizer. `iteration` does that for the variable of a `for` loop.
- `stack` evaluates in the running frames which values the script waits for, and where its loop ends. The package
  `source` reads the source for it.
- `following` chooses the counters that follow the run, and moves them by the rule in `core/loop/counter.py`. `advice`
  has its warnings.
- `carried` sees to the variables that the loop carries to its rate and its loss, and `repeat` lets some of them keep
  up with a jump.
- `epochs` finds the number of epochs of a loop over a DataLoader, and `early_stopping` lets the node decide when that
  loop ends early: not in the epochs that the script skips, and by the vote in `stop_vote`.
"""
