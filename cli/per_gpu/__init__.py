"""Start a node for each GPU of this machine, for `adpsgd-node up --per-gpu`.

`usable_gpu` finds the GPUs and MIG instances that nodes can use; `--ranks auto` counts them in the same way.
`local_node` gives each device a node with its own name, ports and folders, and runs these nodes as child processes.
Each child is an ordinary `adpsgd-node up` that sees only its own device.
"""
