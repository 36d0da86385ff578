"""Save and restore the trainer's part of a checkpoint: optimizers, random numbers, and objects that the script names.

The daemon saves the averaged tensors from the model buffer. All other state exists only in the script's process, so the
daemon asks the trainer to write that state to a file, which becomes part of the checkpoint. At `join`, the daemon names
the file from which the trainer resumes.

- `state_saver` decides when to save: between two steps, where the state is consistent. A thread writes the file, so
  that training goes on meanwhile.
- `state` defines what the file contains, and loads it into the script's objects.
- `state_file` writes the file, while the tensors on a device arrive piece by piece.
- `optimizer_state` keeps what an optimizer's `state_dict` lacks, such as the settings that the script gave it.
- `moments_size` remembers how much divided steps have enlarged an optimizer's second moments.
- `user_state` handles the objects of `join(..., state=...)`, and converts their state to plain values.

A file holds only tensors and plain values, so loading it never runs code. A file that cannot be used causes a warning,
and training goes on with the restored model and a new optimizer state.
"""
