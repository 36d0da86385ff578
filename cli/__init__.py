"""Provide the `adpsgd-node` command line. This folder installs as the package `adpsgd_cli`.

`main` builds the command line, and turns an `AdpsgdError` into a message and an exit code. The commands are in:

- `up`, which starts a node, and `per_gpu`, which starts one for each GPU;
- `init`, `key` and `doctor`, which prepare and check a machine before a node starts;
- `node`, whose commands inspect or control a node that was started;
- `runs`, which lists the runs in output folders, and resets a run through `reset`;
- `demo` and `compare`, which start several real nodes on this machine, and `simulate`, which uses virtual time.

`options` derives an option from each setting of a configuration class, so that a setting is defined and described in
one place. `typer_app` and `fitting_table` shape the help and the tables.

Commands should start quickly, and `--help` should need neither gRPC nor numpy. So `main` imports only the module of the
command that was typed, and that module imports heavy libraries inside its functions, at comments marked "late".
"""

from __future__ import annotations

import os
import sys

# Do this before any other import: a secrets.py or logging.py in the user's project would replace Python's own module in
# the daemon. The training script is not affected, as it runs in its own process.
if sys.argv[:1] == ["-m"] and not sys.flags.safe_path and sys.path[0] != os.path.dirname(os.path.dirname(__file__)):
    del sys.path[0]  # `python -m adpsgd_cli` searches the working folder first
_LIBRARY = os.path.dirname(os.__file__)
sys.path.sort(key=lambda entry: entry not in (_LIBRARY, os.path.join(_LIBRARY, "lib-dynload")))  # before PYTHONPATH
