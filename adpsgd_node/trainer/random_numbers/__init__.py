"""Give the nodes equal random numbers where they must agree, and different ones where they train.

- `seeds` provides the run's seed, and derives others from it.
- `randomness` seeds, saves and restores the global generators.
- `own_generators` finds the generators that a script has created itself.
"""
