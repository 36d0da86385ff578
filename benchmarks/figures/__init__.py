"""Measure the figures of docs/performance.md, and write them into it."""
