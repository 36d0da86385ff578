"""Agree on the secret of a sealed pooled connection, in the metadata of a gRPC call over TLS.

The caller sends a random salt, and the responder answers with random bytes of its own, both in hexadecimal. The secret
is the responder's bytes followed by the salt.
"""

from __future__ import annotations

import secrets

SECRET_BYTES, SALT_BYTES = 32, 16


def issue_secret(asked: str) -> tuple[bytes, str]:
    """Return a new secret, and the answer that gives it to the caller. Raises `ValueError` if `asked` is no salt."""
    own = secrets.token_bytes(SECRET_BYTES)
    return own + _from_hex(asked, SALT_BYTES), own.hex()


def read_secret(answer: str, salt: bytes) -> bytes:
    """Return the secret that a responder has issued for this salt. Raises `ValueError`."""
    return _from_hex(answer, SECRET_BYTES) + salt


def _from_hex(text: str, size_bytes: int) -> bytes:
    data = bytes.fromhex(text)
    if len(data) != size_bytes:
        raise ValueError(f"{len(data)} bytes instead of {size_bytes}")
    return data
