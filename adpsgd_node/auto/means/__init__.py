"""Make a mean over a training pass right, although the pass has only this node's share of the epoch.

The script's sum and `len(loader)` stay as they are. Only the divisor of that one division is scaled by the share.

- `source/pass_sums.py` finds the sums and their divisions.
- `rewriting` inserts calls of `hooks` around the loop and the divisor. Nothing is added to the loop's body.
- `share` tells whether a loop has had a training pass, and how much of an epoch that was.
"""
