"""Implement `adpsgd-node up`, which starts a node.

`command` finds the script, composes the settings from file, environment and options, and then runs the daemon in this
process. With `--per-gpu`, it hands over to the package `per_gpu` instead.

`joining` turns `--invite` or a join token into ordinary settings before the daemon starts. It is imported only when it
is needed, as only nodes with a key need the cryptography library.
"""
