"""Prepare the optimizer of a node that joins a run in its middle.

- `late_start` eases the new optimizer in.
- `moments` passes the second moments of Adam from another node to this one.
"""
