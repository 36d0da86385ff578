"""Measure the tables of docs/reference/performance.md and benchmarks/README.md, and write them into these pages."""
