"""Provide a node's certificate and the authorities it trusts, and reload them while the node runs."""

from __future__ import annotations

import logging
import os
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.errors import ConfigError
from adpsgd_node.system.linux import memory_file

POLL_INTERVAL_S = 1.0
"""Seconds between two checks whether the files have changed."""

LEAST_LEFT_S = 7 * 24 * 3600.0
"""Seconds before its expiry at which a certificate should have been renewed at the latest."""
LEAST_LEFT_PART = 0.25
"""The same as a part of the certificate's whole validity; the smaller of both limits counts."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificates:
    """Key and certificates for new connections; the first three fields are PEM."""

    private_key: bytes
    chain: bytes
    roots: bytes
    server_name: str
    """Name in every peer's certificate; empty: each certificate has the name of its node."""
    names: frozenset[str]
    """Node names in this certificate; empty: it proves membership in the run, but no name."""
    begins_at: float
    expires_at: float
    """Both in seconds since the epoch."""
    made_at: float
    renew_after_s: float
    """Renew the certificates once the clock is this many seconds before or after `made_at`. (Before, if the clock was
    set back.)"""
    summary: str
    """Short description for status and log."""

    def load_into(self, context: ssl.SSLContext) -> None:
        """Give a context of Python's TLS this key and certificate. Raises `OSError`."""
        file = memory_file("adpsgd-certificate")  # Python reads them only from files; this one has no name on a disk
        try:
            with open(file, "wb", closefd=False) as writer:
                writer.write(self.private_key + b"\n" + self.chain)
            context.load_cert_chain(f"/proc/self/fd/{file}")
        finally:
            os.close(file)

    def overdue(self, now: float) -> bool:
        """Return whether the certificate should have been renewed by `now`, in seconds since the epoch."""
        least_s = min(LEAST_LEFT_S, LEAST_LEFT_PART * (self.expires_at - self.begins_at))
        return self.expires_at - now < least_s


class CertificateSource(ABC):
    """Provides certificates, and reads their files again when they change. Thread-safe, as gRPC's threads use it."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._files = tuple(files)
        self._lock = threading.Lock()
        self._checked_at = time.monotonic()
        self._loaded_stamps = self._stamps()
        self._current = self._make()
        self.problem = ""
        """Why the current content of the files is not used; empty if it is."""

    def current(self) -> Certificates:
        """Return the certificates for a connection made now; the same object as long as nothing changes."""
        with self._lock:
            now = time.monotonic()
            if now - self._checked_at >= POLL_INTERVAL_S:
                self._checked_at = now
                self._reload_if_changed()
            return self._current

    @abstractmethod
    def _make(self) -> Certificates:
        """Read the files. Raises `ConfigError` naming the file and what it should hold."""

    def _reload_if_changed(self) -> None:
        """Read the files again if they have changed, or if the certificate is due for renewal.

        If they cannot be used, the earlier certificates stay, and `problem` says why.
        """
        seen = self._stamps()
        changed = seen != self._loaded_stamps
        if not changed and abs(time.time() - self._current.made_at) < self._current.renew_after_s:
            return
        try:
            self._current = self._make()
        except ConfigError as error:  # the file may be half written: the next check reads it again
            if str(error) != self.problem:
                _log.error(
                    "this node keeps its earlier key or certificate, because the changed file cannot be used: %s",
                    error,
                )
            self.problem = str(error)
            return
        self._loaded_stamps = seen
        self.problem = ""
        if changed:
            _log.info("new connections use the changed key or certificate: %s", self._current.summary)

    def _stamps(self) -> tuple[tuple[int, int, int] | None, ...]:
        return tuple(_stamp(path) for path in self._files)


def _stamp(path: Path) -> tuple[int, int, int] | None:
    """Return what changes when a file is written or replaced; None if the file is missing or not accessible."""
    try:
        found = path.stat()
    except OSError:  # the next poll tries again
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size
