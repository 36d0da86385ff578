"""Seed one-line faults into the product, and see which of them the tests find: `make mutation`."""
