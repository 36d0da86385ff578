"""Measure recipes with a few hundred large steps, whose micro-batches the nodes divide."""
