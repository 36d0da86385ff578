"""Give the script the model on which the nodes agree for a validation or a save.

`core/agreement` has the protocol.

- `agreements` takes part in one round, and loads its model on all ranks.
- `requests` asks the daemon, within the budget of time.
- `routine_uses` tells a validation from a use of the model that belongs to each step.
- `kept_models` stores the few models that the script has kept in its files or in memory.
- `flat_weights` copies a model, or a moving average of it, to a vector and back.

`trainer/model_uses.py` decides when all this happens in a script that makes all its iterations.
"""
