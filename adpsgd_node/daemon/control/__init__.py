"""Serve the interfaces through which users and tools reach a running node.

Commands on the same machine use a unix socket that only the node's user can open (`admin`, `commands`, `invitation`).
They find that socket by the files of `node_files`, which `command_files` keeps in place. Browsers and Prometheus use
the HTTP server (`http`), which changes nothing in the node.
"""
