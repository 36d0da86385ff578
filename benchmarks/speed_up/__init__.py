"""Measure loss and time of unchanged scripts on real nodes, beside those of one machine."""
