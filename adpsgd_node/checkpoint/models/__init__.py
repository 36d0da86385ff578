"""Write, read and verify the files that hold models, in the format of `checkpoint/model_file.py`.

- Results: `model_draft` writes a model in one file or several, with a `model_checksum`. `stored_model` reads it, and
  `damaged_models` sets it aside if it is damaged.
- In a checkpoint: `model_buffer_file` has the averaged tensors, and `frozen_file` the frozen and constant ones, which
  only the trainer has. `thawed` reads parameters that were frozen when the checkpoint was written.
- Between the two: `checkpoint_export` makes a model from a checkpoint, and `from_model` a checkpoint from a model.
- `best_file` stores the model of the best evaluation, and `kept_file` the models that are kept for late nodes.
"""
