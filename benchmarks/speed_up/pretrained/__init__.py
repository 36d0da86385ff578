"""Measure loss and steps of ordinary scripts that fine-tune pretrained models, on real nodes and on one machine."""
