"""Run adpsgd-node as on another machine: `host.py HOST_NAME WORKING_FOLDER ARGUMENT...`. It needs no root."""

from __future__ import annotations

import os
import socket
import sys

HOST = __file__

if __name__ == "__main__":
    host_name, folder = sys.argv[1:3]
    del sys.argv[1:3]
    socket.gethostname = lambda: host_name
    os.chdir(folder)

    from adpsgd_cli.main import main

    main()
