"""Agree on one model wherever the scripts validate or save, so that all have the same weights there.

A *round* is the attempt at one position of the run. Each node reports to a *coordinator* how far its script is, and
when it has *arrived* at a round. The coordinator gives each node that has arrived in time a *place* in a binary tree.
The sum of their models flows up that tree, and the root's mean flows down, so all get the same bytes or none.

A round only reads the models. A node that shows the mean to its script keeps its difference from it as a pending delta.

- `message` has what nodes send each other.
- `coordinator` decides who takes part in a round.
- `participant` is one node's state machine.
- `budget` limits the time for which a script waits.

Decision 22 in docs/internals/decisions/ gives the reasons.
"""
