"""The parts of a `Loop`, one for each of its jobs."""
