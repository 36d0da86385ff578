"""Measure the time until a model has a given loss: adpsgd-node, DistributedDataParallel and DiLoCo."""
