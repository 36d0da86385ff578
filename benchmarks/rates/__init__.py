"""Measure the gain, outer momentum and the interval between exchanges with replicas in one process."""
