"""Read and write the files that a node keeps: checkpoints, models, and its record of the run.

Nothing here imports torch, so that the daemon and the commands can use these files too. A node may be killed at any
moment, so a checkpoint or model gets its final name only once it is complete and synced (`disk`).

- Checkpoints: `store` keeps them in one folder. A checkpoint has a `manifest` with sizes and digests, a model, and
  small `extra_files`.
- Models: `model_file` is the safetensors format, and `models/` writes and reads each kind of model in it.
- Runs: `run_file` stores what a node knows about its run. `experiment_file` has what its script ran with, and
  `data_file` the sums of its data. `folders/` finds the runs in output folders, and keeps a folder for one process.

`json_fields` checks the fields of stored JSON objects. `daemon.checkpoint` decides when a node writes and reads its
checkpoints.
"""
