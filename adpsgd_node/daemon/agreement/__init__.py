"""Run the protocol of `core/agreement`, by which all scripts validate the same model.

- `script_requests` serves the trainer, and gives it the agreed model.
- `rounds` drives this node's participant and coordinator over the network.
- `kept_models` gives a script that catches up the models that the others have kept.
- `tree_average` sends the sum of the models up a tree, and their mean down.
"""
