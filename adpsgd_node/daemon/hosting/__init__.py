"""Serve the training script of a node: react to its messages and steps, from `join` until it has written the model.

`trainer_host` does that across restarts of the script, and `quiet_steps` chooses after which steps. `agreeing` leads to
the run's result, and `kept_result` keeps it for a script that is late, or runs again. `last_files` puts it on the disk.
"""
