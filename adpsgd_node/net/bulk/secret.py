"""Agree on the secret of a sealed pooled connection, in the metadata of a gRPC call over TLS.

    version 1   caller: `1`         responder: `SECRET`
    version 2   caller: `2 SALT`    responder: `2 SECRET`

Each side uses version 2 if the other's text shows it. Its secret is the responder's bytes followed by the caller's.
"""

from __future__ import annotations

import re
import secrets

SECRET_BYTES, SALT_BYTES = 32, 16


def ask_for_secret(salt: bytes) -> str:
    return f"2 {salt.hex()}"


def issue_secret(asked: str) -> tuple[bytes, str]:
    """Return a new secret, and the answer that gives it to the caller."""
    own = secrets.token_bytes(SECRET_BYTES)
    if salt := re.fullmatch(f"2 ([0-9a-f]{{{2 * SALT_BYTES}}})", asked):
        return own + bytes.fromhex(salt[1]), f"2 {own.hex()}"
    return own, own.hex()


def read_secret(answer: str, salt: bytes) -> bytes:
    """Return the secret that a responder has issued; empty if it has none. Raises `ValueError`."""
    theirs = bytes.fromhex(answer.removeprefix("2 "))
    if answer and len(theirs) != SECRET_BYTES:
        raise ValueError("a secret of another length")
    return theirs + salt if answer.startswith("2 ") else theirs
