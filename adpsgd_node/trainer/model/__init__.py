"""Decide what happens to each tensor of the script's model: whether it is averaged, compared or only saved.

The *exchanged* tensors, which `tensors/inventory.py` selects, are stored in the model buffer, the memory that is shared
with the daemon. The frozen and constant tensors are not in the model buffer, so the trainer handles them itself:

- `frozen` computes their digests, so that nodes can check that they all have the same values.
- `frozen_saver` writes them to files, so that checkpoints and the daemon have the whole model.
- `precision` samples their values, for nodes that have loaded them in other dtypes, and converts stored values.
- `state_tensors` splits quantized weights into plain tensors, and `host_bytes` copies many of them in one go.

A script is usually written for one machine, and may do things that would go wrong unnoticed on a node of a run:

- `guard` notices parameters that are trained but not exchanged.
- `history` shows whether a load of other weights is a rollback after a jump of the loss; `weight_loads.py` undoes any
  other load. `non_finite` resets the optimizers' state after a peer's model has replaced one with NaN.
- `copies` keeps an optimizer's master weights in step with the model.
- `slow_weights` adds the deltas of exchanges to an optimizer's other copies of the weights.
- `averages` makes moving averages follow the run. `twins` finds them, and `decay` measures their updates.
- `buffers` undoes what skipped batches do to statistics, and warns of buffers in which the nodes' models differ.

`save` writes the final model and the best one.
"""
