"""Run the protocol of `core/agreement`, by which all scripts validate the same model.

- `script_requests` serves the trainer, and gives it the agreed model.
- `rounds` drives this node's participant and coordinator over the network.
- `kept_models` gives a script that catches up the models that the others have kept.
- `tree_average` averages the models up a tree, and sends their mean down.
- `chunk_codes` chooses how many bits that takes.
"""
