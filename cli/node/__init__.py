"""Implement the commands that inspect or control a node that was started, with one module for each command.

`status`, `explain` and `logs` show what a node does. `set`, `checkpoint`, `export`, `invite` and `drain` ask the node
to do something.

Most commands talk to a daemon on this machine through its admin socket, a unix socket. `lookup` finds that daemon, so
that NODE, --run and --socket mean the same in every command. There are two other ways to a node:

- With --url, `status` and `explain` ask a node on another machine through its status page (`remote`).
- `logs` reads the log file (`log_reader`), so it also works after the node has ended, as does `explain`.

`status_view` formats a status as text and a table.
"""
