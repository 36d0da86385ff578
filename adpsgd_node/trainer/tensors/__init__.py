"""Describe the tensors of the script's model, for `device/`, which copies them, and `model/`, which saves them.

- `inventory` selects the *exchanged* tensors at `join`: the trained parameters and the floating-point buffers.
- `pruning` keeps the masks of `torch.nn.utils.prune` over restarts.
- `sharded` finds this rank's rows of a tensor that FSDP2 has sharded.
"""
