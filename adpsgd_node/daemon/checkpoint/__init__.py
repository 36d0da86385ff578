"""Write and restore the checkpoints of a running node, and make sure that its final model reaches a disk.

The package `adpsgd_node.checkpoint` defines the files. This package decides when to write and read them, and does the
writing in threads, so that neither the trainer nor the event loop waits for the disk.

- `checkpointing` is what the rest of the daemon calls. It writes checkpoints at intervals and on demand, with the help
  of the other three modules.
- `checkpoint_writer` writes one checkpoint: the trainer's state, then the model, and the manifest last. The model is
  copied while it trains, so its chunks may be some steps apart.
- `restore` finds and reads the newest checkpoint that the node can resume from, and logs those that it cannot use.
- `script_checkpoint` recognizes a checkpoint of the script's own, which may be newer.
- `final_model_writer` writes the run's final model if the script could not, and keeps trying while the disk is full.
"""
