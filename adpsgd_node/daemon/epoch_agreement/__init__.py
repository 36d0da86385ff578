"""Run the protocol of `core/epoch_agreement`, by which all scripts validate the same model after an epoch.

- `script_requests` serves the trainer, and gives it the agreed model.
- `rounds` drives this node's participant and coordinator over the network.
- `tree_average` sends the sum of the models up a tree, and their mean down.
"""
