"""Split training data among the nodes, and count the samples of each step.

Nodes train at different speeds, and may join or die, so no node has a fixed part of a data set. Instead, all nodes
derive the same order of each epoch, and their daemons share out *positions*: position p is entry `p % size` in the
order of epoch `p // size`. A *pass* is one iteration of the script over its loader: this node's part of an epoch.

`trainer/loader.py` changes the script's DataLoader, or gives it a sampler, so that it asks `drawing` for each batch.

- `drawing` chooses the positions of the next batch. `core/loop/passes.py` decides where the pass ends.
- `assigned_samples` reads the positions that the daemon has assigned to this node, and reports which are trained.
- `order` turns positions into indices of the data set. It shuffles by itself, or follows the script's own sampler,
  whose epochs `sampler_epochs` lists, or `ordered_indices` computes if the sampler does not shuffle.
  All nodes of a run share the seed of that order (`trainer/random_numbers/seeds.py`).
- `shard` divides a stream, which has no indices. Every node reads all rows, and `stream_position` selects its own.
- `chosen_batches` looks after a script that chooses its batches itself.
- `pass_iterator` gives the node's iterators the attributes that scripts read on torch's.
- `data_sums` summarizes the data, so that daemons notice nodes with different data sets, or the same batches.
  `data_watch` decides when the data is read for that.
"""
