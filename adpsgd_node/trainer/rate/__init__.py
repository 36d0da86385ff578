"""Set learning rates by the progress of the whole run and the number of nodes.

A script's schedule is written for one machine, but a node makes only a part of the run's steps. Left alone, its
scheduler would be only part of the way through when the run ends. So each scheduler is *followed*: its `step()` moves
it to its *position*, the number of steps that it would have made on one machine at the run's progress.

- `rates.py` finds the script's schedulers, lets `core/loop/scheduler_calls.py` compute their positions, and warns of
  rates that do not follow the run.
- `schedule.py` moves a scheduler to a position, forward or backward.
- `foreign.py` recognizes schedulers of other classes by their calls, and moves them forward.
- `plateau.py` shares the state of a `ReduceLROnPlateau`, which has no position, between the nodes.
- `replayed_settings.py` keeps replayed epochs from changing momentum or weight decay a second time.
- `override.py` replaces a method such as `step()` in place, as the script or its framework keeps using the object.
- `scaled_rate.py` multiplies the scheduled rate by the factor of `scale_lr` or `adascale`, because one node's step
  moves the mean of n models by only 1/n. It does so only during `optimizer.step()`, so schedulers never see the factor.
- `own_rate.py` does the same for optimizers that compute their own rate or warm-up, or rules out a part of the gain.
- `reference.py` finds the size of the script's steps, and adapts them to the run's reference batch.
- `divided.py` gives the factor for a divided step, and `optimizer_time.py` measures what more such steps would cost.
"""
