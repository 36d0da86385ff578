"""Measure the time until a model has the loss of one machine: with adpsgd-node, DistributedDataParallel and DiLoCo."""
