"""Serve the training script of a node: react to its messages and steps, from `join` until it has written the model.

`trainer_host` does that across restarts of the script, and `quiet_steps` chooses after which steps.
"""
