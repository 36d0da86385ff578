"""Follow a training loop that was written for one machine, as a state machine without torch.

A script counts epochs, batches and the calls of its scheduler. A run counts the samples of all nodes. The classes here
translate between the two. They are told what the script does, and how far the run is:

    a pass begins, a batch is drawn or taken, a backward pass, a pass ends     `Passes`
    an optimizer step                                                          `Steps`
    a scheduler's `step()`                                                     `SchedulerCalls`

They answer which epoch a pass belongs to, where it ends, which samples a step has trained, whether a step must change
nothing, and where a scheduler would be on one machine. Each class reads those above it and writes only its own fields.

The run's progress arrives as one number, `Run.progress`. It decides about epochs, schedules and the end. Which samples
come next is a separate matter, the position in the data, which `trainer/data/drawing.py` takes from the daemon.

`trainer/loop.py` turns what torch does into these events.
"""
