"""Say where a script's training starts, what its target is, and when it ends, for each kind of loop.

`driver` has the contract. It is implemented by `epochs`, `numbered_steps` and `framework`, and by `auto/counters`.
"""
