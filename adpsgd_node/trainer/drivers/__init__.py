"""Determine the start, the target and the end of a script's training, for each kind of loop.

`trainer/loop_driver.py` has the contract, and `base` what all drivers share. These are in `epochs`, `numbered_steps`,
`framework` and `auto/loops`. `own_checkpoint` serves a script that resumes from a checkpoint of its own.
"""
