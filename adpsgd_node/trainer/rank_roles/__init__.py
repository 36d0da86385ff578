"""Give each process of a script with several ranks its node object; `ranks/` has the design, and what ranks share.

- `lead` is the side of rank 0, which talks to the daemon.
- `follow` is the side of the other ranks, which do what rank 0 tells them.
"""
