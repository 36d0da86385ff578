"""Keep what a node knows of its run as a whole: where it began, its target, and whether it is finished.

- `run_store` keeps this state on disk, so that a node that starts late does not train a finished run again.
- `experiment` compares the script, its arguments and its configuration with those of the previous start.
- `other_start` keeps this node's training when it meets a run of the same name that was started separately.
- `next_commands` builds the commands that start this node again, continue the run from it, or give up its model.
- `script_position` begins a new run where the script's own checkpoint has left off.

See "The run's state" in docs/internals/protocol.md.
"""
