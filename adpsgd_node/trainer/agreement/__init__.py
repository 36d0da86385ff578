"""Give the script the model on which the nodes agree at the end of an epoch; `core/epoch_agreement` has the protocol.

- `epoch_agreement` decides after each pass whether to wait for that model, on all ranks alike.
- `requests` asks the daemon for it, within the budget of time.
- `model_use` notices whether the script uses its model between two passes.
"""
