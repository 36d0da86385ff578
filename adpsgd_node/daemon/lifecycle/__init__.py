"""Carry a node's process from its start to its exit code. `app.App` puts these parts together.

`script_runner` runs the script and serves its control socket, `monitoring` keeps status and metrics current, and
`join_timeout` ends a node that finds no run. Once the node has to end, `conclusion` completes or leaves the run, and
`last_message` says what the node has left on its disk. `lost_folder` starts a node again whose folder another node
has taken.
"""
