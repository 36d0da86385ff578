"""End a run so that all nodes write the same model, within a tolerance.

The nodes' models differ while they train, so no node can simply save its own after the last step.

- `finish` waits until all nodes have stopped training, and lets them go on averaging until their models agree (the
  *final consensus*). Only then does the trainer write the model.
- `final_averaging` chooses the partners of that averaging, and tracks how far apart the models still are.
- `early_end` lets a script end the run before its target, alone or by a vote. It lowers the target to the samples
  trained so far, so that the run finishes in the usual way.

See "Finishing" in docs/internals/protocol.md.
"""
