"""Follow the loops of an unchanged script: how long they are, where they end, and which epochs they may leave out.

The script's counters need no help, as it makes all its iterations (`auto/pace`). Its source only gives the run's length
(`length`). The `driver` makes that the run's target, and finishes the node when the script gets there.

The loops in the project's own code are rewritten (`rewriting`) to call `hooks`. So the node hears when the script
leaves its loop, can turn its early stopping into a vote (`early_stopping`, `stop_vote`), and lets a restarted script
leave the epochs (`leaving`) and the steps (`rounds`) that it has been through.
"""
