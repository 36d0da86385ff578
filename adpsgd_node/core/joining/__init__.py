"""The decisions of a node that joins a run: whether it fits the other nodes, and how it gets their model.

- `project_code` compares the code of two nodes, and `precision` their frozen weights. `mismatch` words a refusal.
- `adoption` chooses where the first parameters come from, and `fetch` plans their download from peers.
"""
