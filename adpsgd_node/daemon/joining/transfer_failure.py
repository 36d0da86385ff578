"""Describe, for a user, why the data of a peer did not arrive; the exact error follows in brackets."""

from __future__ import annotations

from adpsgd_node.errors import DamagedError, UnreachableError, WireError


class PeerError(WireError):
    """A peer sends nothing usable. The text is the end of a sentence that begins with the peer's name."""


class RefusedError(PeerError):
    """A peer refuses to send what it was asked for."""

    def __init__(self, detail: str, retry_after_ms: int = 0) -> None:
        """`retry_after_ms`: when to ask again; 0: never."""
        super().__init__(f"refused: {detail}")
        self.detail = detail
        self.retry_after_ms = retry_after_ms


def describe_failure(error: Exception, *, advise: bool = True) -> str:
    """Return the end of a sentence that begins with the peer's name. advise: add what to do if this repeats."""
    if isinstance(error, PeerError):
        return str(error)
    if isinstance(error, DamagedError):
        advice = "; if this happens again, check the network and the memory of both machines" if advise else ""
        return f"sent data that arrived damaged{advice} ({error})"
    if isinstance(error, WireError):
        advice = "; if this happens again, install the same version of adpsgd-node on all nodes" if advise else ""
        return f"sent data that cannot be read{advice} ({error})"
    what = "cannot be reached" if isinstance(error, UnreachableError) else "did not send everything"
    return f"{what} ({error})"
