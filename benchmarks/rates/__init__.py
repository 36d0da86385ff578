"""Measure which learning rate replicas need, and what they lose beside all-reduce."""
