"""The rehearsal of real fine-tuning stacks on two nodes: `make rehearsal`."""
