"""Follow a training loop that was written for one machine, as a state machine without torch.

A script counts epochs, batches and the calls of its scheduler, while a run counts the samples of all nodes. The classes
here translate between the two. The `Loop` of `trainer/` tells them what the script does, and how far the run is:

- `Passes` hears when a *pass* (one iteration over a loader) begins or ends, and of each batch and backward pass. It
  decides which epoch a pass belongs to, where the pass ends, and which batches a step has trained.
- `Steps` hears of each optimizer step. It counts the step's samples, and decides whether the step is a *no-op step*,
  which must change nothing. With such steps, a script gets through epochs that the run has trained already.
- `SchedulerCalls` hears of each `step()` of a learning-rate scheduler, and finds where that scheduler would be on one
  machine. Only a script that calls `join` needs that.

`pace` chooses the dry steps of a script that makes all its iterations. `Passes` hears only of its real batches.
`start` decides where in the run the loop begins, and `finish` names the reasons for which it ends.

Each class reads the classes above it in this list, and writes only its own fields.

The run's progress arrives as one number, `Run.progress`, which decides about epochs, schedules and the end. Which
samples come next is a separate matter: `trainer/data/drawing.py` takes that position in the data from the daemon.

`docs/internals/decisions/0024-dry-iterations.md` has the reasons for this design.
"""
