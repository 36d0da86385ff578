"""Run a script that knows nothing of adpsgd-node as a node of a run: `adpsgd-node up --auto train.py`.

This package makes the calls that a user would otherwise add to the script: `join`, `node.loader` and `finish`.
`__main__` runs the script, and patches each library only once the script has imported it (`after_import`). What happens
next depends on how the script trains:

- A plain loop, also one of Accelerate, joins at its first backward pass (`plain_loop`). The patches in `loaders` and
  `stateful_loader` show which loader the batch came from.
- A Trainer of Transformers or Lightning gets a callback (`transformers_trainer`, `lightning_trainer`). The callbacks
  (`transformers_callback`, `lightning_callback`) extend those of `integrations`, and join through `trainer_join`.

In both cases, `choice` finds the model from the parameters of the script's optimizers, and `kept_files` protects the
script's files while it skips trained epochs.

In a plain loop, `counters` makes the script's own step counter follow the run. If the batches come from no DataLoader,
`own_batches` gives the script random numbers of its own, and `batches` shares a reader that `--batches` names.

A script that trained unnoticed would give each node a model of its own. So training that `--auto` cannot follow is
refused: in a child process (`children`), by Keras (`keras_model`), or without an optimizer of torch (`plain_loop`). The
run has only the script's first training; `second_model` warns of any further one.
"""
