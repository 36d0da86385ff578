"""Make a plain loop go through all its iterations, of which those that other nodes train are dry (`trainer/dry`).

A *cadence* finds where the script's iterations and steps begin: by the batches of its loader (`batch_cadence`), or by
its steps if it has no loader (`step_cadence`). For each step, `plain_scheduler` says which iterations are real, from
the script's `position` in the run. `accumulation` finds out whether the nodes may divide a step's micro-batches.
`paced_batches` gives the script a real batch or a copy, and `true_batches` gives it every batch instead.

A script without a loader may read its batches in a fixed order, which `batch_order` finds out. The nodes then share out
its iterations (`trainer/shared_steps`).
"""
