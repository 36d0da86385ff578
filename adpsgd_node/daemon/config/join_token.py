"""Encode and decode a join token: all that a further machine needs to join a run.

    token = "adpsgd1-" base64url(count keys json crc)     without padding
    count = 1 byte: the number of keys                    keys = 32 bytes each: a P-256 private value, big-endian
    json  = [[address, ...], {setting: value, ...}]       crc  = 4 bytes: CRC-32 of all before it, big-endian

A token is as secret as the key, so no error repeats any part of it.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from cryptography.hazmat.primitives.asymmetric import ec

from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.config.shared_settings import SHARED
from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.run_key import MAX_KEYS, RunKey

PREFIX = "adpsgd1-"
MAX_TOKEN_LENGTH = 64 << 10
"""Half of what Linux allows for one environment variable. Only a long list of `--edges` comes near it."""
KEY_BYTES, CRC_BYTES = 32, 4
_ANY_VERSION = re.compile(r"adpsgd\d+-")
MAX_PIECES = 2048
"""Most lines over which a token may be wrapped."""
_PIECE = re.compile(r"[A-Za-z0-9_-]+")
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_COPY_AGAIN = "copy the whole line again; `adpsgd-node invite` prints it on a machine of the run"


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """What a token holds."""

    keys: tuple[RunKey, ...] = field(repr=False)
    """Those of the run's key file: one, or two while the key is being replaced."""
    addresses: tuple[str, ...]
    """Where a node of the run may be reached, the most likely first."""
    settings: Mapping[str, str | bool]
    """Those of `SHARED` that are not the default, by name."""


def encode_token(token: JoinToken) -> str:
    """Return a token as text. Raises `ConfigError` if it would be too long."""
    keys = b"".join(key.private.private_numbers().private_value.to_bytes(KEY_BYTES) for key in token.keys)
    body = (
        bytes([len(token.keys)]) + keys + json.dumps([token.addresses, token.settings], separators=(",", ":")).encode()
    )
    text = PREFIX + base64.urlsafe_b64encode(body + zlib.crc32(body).to_bytes(CRC_BYTES)).decode().rstrip("=")
    if len(text) > MAX_TOKEN_LENGTH:
        raise ConfigError(
            f"--edges is too long for a join token, which has at most {MAX_TOKEN_LENGTH} characters: copy the key file "
            "and the settings file to the other machines instead"
        )
    return text


def has_token(text: str) -> bool:
    """Return whether a text contains the beginning of a token."""
    return _ANY_VERSION.search(text) is not None


def decode_token(text: str, source: str) -> JoinToken:
    """Read the token in a text, such as the printed command or a `.env` file. It may be wrapped over several lines.

    source: where the text comes from, for errors. Raises `ConfigError`.
    """
    if has_token(uncommented := _COMMENT.sub("", text)):  # a comment may hold the token of an earlier run
        text = uncommented
    begin = _ANY_VERSION.search(text)
    if begin is None:
        raise ConfigError(f"{source} is not a join token, which begins with {PREFIX}: {_COPY_AGAIN}")
    if begin[0] != PREFIX:
        raise ConfigError(f"the join token in {source} is from a later version of adpsgd-node: install that one here")
    token = _parse_beginning(text[begin.end() : begin.end() + 2 * MAX_TOKEN_LENGTH])
    if token is None:
        raise ConfigError(f"the join token in {source} is damaged or truncated: {_COPY_AGAIN}")
    existing = {setting.name for setting in settings(NodeConfig)}  # a stored token may outlive a setting
    token = replace(token, settings={name: value for name, value in token.settings.items() if name in existing})
    if not SHARED.issuperset(token.settings):
        raise ConfigError(
            f"the join token in {source} has a setting that this version of adpsgd-node does not take from a token: "
            "install the same version on both machines"
        )
    return token


def _parse_beginning(text: str) -> JoinToken | None:
    """Read the token with which a text begins, after the prefix; None if there is no whole one.

    The next line may continue the token or be something else, so only the checksum shows where the token ends.
    """
    for encoded in itertools.accumulate(_PIECE.findall(text)[:MAX_PIECES]):
        with contextlib.suppress(ValueError, RecursionError):
            return _parse(base64.urlsafe_b64decode(encoded + "=="))
    return None


def _parse(data: bytes) -> JoinToken:
    """Read the bytes of a token. Raises `ValueError`."""
    body, crc = data[:-CRC_BYTES], data[-CRC_BYTES:]
    if not body or zlib.crc32(body) != int.from_bytes(crc) or not 1 <= body[0] <= MAX_KEYS:
        raise ValueError
    end = 1 + body[0] * KEY_BYTES
    numbers = (int.from_bytes(body[start : start + KEY_BYTES]) for start in range(1, end, KEY_BYTES))
    match json.loads(body[end:]):
        case [[_, *_] as addresses, dict(values)] if all(isinstance(one, str) for one in addresses) and all(
            isinstance(one, str | bool) for one in values.values()
        ):
            keys = tuple(RunKey(ec.derive_private_key(value, ec.SECP256R1()), "") for value in numbers)
            return JoinToken(keys=keys, addresses=tuple(addresses), settings=values)
    raise ValueError
