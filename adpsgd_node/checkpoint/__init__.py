"""Read and write the files that a node keeps: checkpoints, models, and its record of the run.

Nothing here imports torch, so that the daemon and the commands can use these files too. A node may be killed at any
moment, so a checkpoint or model gets its final name only once it is complete and synced (`disk`).

- Checkpoints: `store` keeps them in one folder, which `lock` reserves for one process. A checkpoint has a `manifest`
  with sizes and digests, the averaged tensors (`model_buffer_file`), and small `extra_files`. `from_model` makes a
  checkpoint from a finished model.
- Models: `model_file` is the safetensors format. `model_draft` writes a model in one file or several, and
  `stored_model` reads it. `frozen_file` stores the frozen and constant tensors, which only the trainer has, and
  `best_file` the model of the best evaluation.
- Runs: `run_file` stores what a node knows about its run. `experiment_file` has what its script ran with.
  `run_folder` finds the runs in output folders, and resets them.

`json_fields` checks the fields of stored JSON objects. `daemon.checkpoint` decides when a node writes and reads its
checkpoints.
"""
