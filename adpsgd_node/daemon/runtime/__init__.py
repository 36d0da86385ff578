"""Support the daemon's process and its event loop. The other packages of the daemon build on these modules.

The daemon does its work in one asyncio event loop, which must stay free to answer peers: a node that answers late is
suspected to be dead.

- `task` runs named background tasks and reports their failures, and moves blocking work to threads.
- `driver` runs a state machine of `core`: it supplies events and the time, and carries out the effects.
- `process` tunes malloc and the garbage collector, and wakes the daemon once a second.
- `stop` handles the signals and the command that ask the node to leave its run.
- `disk` checks that the output folder is writable, and measures free space.
- `upload_limit` limits the node's upload rate.
- `message_checks` counts and logs messages that cannot be read.
"""
