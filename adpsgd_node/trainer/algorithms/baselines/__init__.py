"""The trainer's side of the algorithms that AD-PSGD is compared with: all-reduce, D-PSGD and A-PSGD.

In all three, a step waits for other nodes. In D-PSGD and A-PSGD, the daemon does the communication. The trainer
publishes its whole model to the daemon after each step, waits, and gets the result as deltas to add to the model:

- `d_psgd` waits before the optimizer's step, for the average over all neighbors.
- `a_psgd` waits after the optimizer's step, for the answer of the parameter servers.

All-reduce averages gradients while the backward pass runs, so its trainers connect directly to each other:

- `world` makes that connection with torch.distributed, and sums tensors over it.
- `allreduce` packs the gradients into buckets, and averages them as DistributedDataParallel does.
- `common_state` gives all trainers the same optimizer state after a restart, so that their models stay equal.
"""
