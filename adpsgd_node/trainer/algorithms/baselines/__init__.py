"""The algorithms that AD-PSGD is compared with: all-reduce, D-PSGD and A-PSGD."""
