"""Say where a script's training starts, what its target is, and when it ends, for each kind of loop.

`driver` has the contract, and `base` what all drivers share. These are in `epochs`, `numbered_steps`, `framework` and
`auto/counters`.
"""
