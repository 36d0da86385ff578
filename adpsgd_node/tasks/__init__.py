"""Example training scripts that come with the package, so that a node can be tried without a script of one's own.

    adpsgd-node up -m adpsgd_node.tasks.digits --batch-size 32

- `digits` trains a small convnet on handwritten digits.
- `char_lm` trains a small transformer on the source of Python's standard library.
- `trial` trains a tiny model for a few steps, for `adpsgd-node doctor`.

`digits` and `char_lm` share two helpers: `shard` gives each node its own part of the data, and `history` writes the
losses and test results to files, for plots and comparisons.
"""
