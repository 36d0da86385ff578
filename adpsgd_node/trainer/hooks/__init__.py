"""Notice each `optimizer.step()` of a script, whichever loop or framework calls it.

- `hook` runs a node's work before and after the step.
- `running_steps` finds out whether one step runs inside another.
- `skipped_steps` finds the steps of a fused optimizer that a `GradScaler` has skipped.
"""
