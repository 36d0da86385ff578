"""Reports on the script, for its user and for the daemon.

- `script_log` passes on the script's metrics and what it is busy with.
- `imported_code` describes the script's code, so that nodes can compare it.
- `shared_folder` warns if another node's script writes to the same folder.
- `warning` shows a warning to the user, and `unchanged_script` rewords it for a script that does not call `join`.
"""
