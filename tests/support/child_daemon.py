"""A fake daemon, run as a program with the command line with which join() starts a daemon.

The option --behave selects what it does; --record names the file to which it writes its arguments.
"""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

if __name__ == "__main__":  # the package's __init__ imports torch, which a daemon does not need
    _TRAINER = importlib.util.find_spec("adpsgd_node.trainer")
    sys.modules.setdefault(_TRAINER.name, importlib.util.module_from_spec(_TRAINER))

from support.fake_daemon import FakeDaemon


def main(arguments: list[str]) -> int:
    options = dict(argument[2:].split("=", 1) for argument in arguments if "=" in argument)
    Path(options["record"]).write_text(json.dumps({"arguments": arguments, "pid": os.getpid()}))
    if options["behave"] == "exit":
        return 4
    if options["behave"] == "stubborn":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if options["behave"] == "drain":
        signal.signal(signal.SIGTERM, lambda *_: _leave(Path(options["record"])))
    fd = int(arguments[arguments.index("--trainer-fd") + 1])
    FakeDaemon(drain_timeout_s=float(options.get("drain-timeout", 0))).serve(socket.socket(fileno=fd))
    while options["behave"] in ("stubborn", "drain"):
        time.sleep(0.05)  # not signal.pause(), which misses a signal that came just before
    return 0


def _leave(record: Path) -> None:
    """Simulate a script that takes time to leave; record that it was not interrupted."""
    time.sleep(0.3)  # what `join` has to wait for
    record.with_suffix(".left").touch()
    os._exit(0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
