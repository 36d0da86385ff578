"""Tell the user whether the models that the script has saved are those of the run.

`saved_models` watches the script's files. `agreed_weights` and `epoch_models` recognize the models on which the nodes
have agreed, and `missed_epochs` records what the script has not validated.
"""
