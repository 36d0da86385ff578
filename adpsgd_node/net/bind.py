"""Translate the error of a failed `bind` into a message for the user."""

from __future__ import annotations

import errno
import socket

_WHY = {
    errno.EADDRINUSE: "another process listens there",
    errno.EADDRNOTAVAIL: "this machine has no such address",
    errno.EACCES: "ports below 1024 need a privilege this process lacks",
}


def why_not_bound(error: OSError) -> str:
    """Return why listening has failed with this error."""
    if isinstance(error, socket.gaierror):
        return "the host name does not resolve"
    # From Python 3.13 on asyncio gives no number where it could bind none of the host's addresses.
    return _WHY.get(error.errno or errno.EADDRNOTAVAIL, error.strerror or str(error))
