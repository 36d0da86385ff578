"""Hold or end a script between two of its steps.

- `pause` holds the script while the daemon copies the parameters for an export.
- `emulation` slows the script down on purpose, for experiments.
- `exit_handlers` ends the script and its node together.
"""
