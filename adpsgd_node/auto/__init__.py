"""Run a script that knows nothing of adpsgd-node as a node of a run: `adpsgd-node up --auto train.py`.

This package makes the calls that a user would otherwise add to the script: `join`, `node.loader` and `finish`.
`__main__` runs the script, and `libraries` patches each library only once the script has imported it (`after_import`).
A patch that fails is noted in `lost_features`. `script_watch` sees what the script does with torch, and
what happens next depends on how the script trains:

- A plain loop, also one of Accelerate, joins at its first backward pass (`plain_loop`), which also shows its loss
  (`losses`). `data` shows where its batches come from.
- A Trainer of Transformers or Lightning gets a callback (`transformers_callback`, `lightning_callback`). These extend
  the callbacks of `integrations`, and join through `trainer_join`.

In both cases, `choice` finds the model from the parameters of the script's optimizers, and `saves` watches the files
that the script writes.

A plain loop makes all its iterations, and `pace` decides which of them are dry. `loops` reads the run's length from the
script's loops, and finishes the node at their end. Both `loops` and `data.batches` rewrite the script, which
`original_code` hides from libraries that read bytecode.

A script that trained unnoticed would give each node a model of its own. So training that `--auto` cannot follow is
refused: in a child process (`children`), by Keras, or without an optimizer of torch (`foreign_updates`).

A script may have several trainings, such as stages or folds. `trainings` joins with each of them in turn.
"""
