"""Find the data on which an unchanged script trains.

- `loaders` sees each pass over a DataLoader begin. `loader_snapshot` and `endless_loader` serve its subclasses.
- `early_pass` is a pass from before the script has joined, and `training_pass` chooses the one that trains.
- A script with no DataLoader joins at its first step (`without_loader`). `batches` rewrites the calls of a reader that
  `--batches` names, so that `batch_reader` can share it.
"""
