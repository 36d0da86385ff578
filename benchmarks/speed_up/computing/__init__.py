"""Measure on the clock how much sooner two nodes finish ordinary scripts whose steps compute."""
