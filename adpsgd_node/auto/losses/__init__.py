"""Find the loss of a plain loop, which the node reports.

`backward_loss` reads it from the script's backward passes, and `summed_loss` finds out whether it is a sum or a mean.
"""
