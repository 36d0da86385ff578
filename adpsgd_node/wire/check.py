"""Check and convert fields of received messages, each against a named limit."""

from __future__ import annotations

import functools
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from adpsgd_node.errors import OversizeError, WireError
from adpsgd_node.ids import MAX_BOOT, Address, NodeId, RunId, valid_name
from adpsgd_node.settings.address import split_address
from adpsgd_node.wire import limits

_SHOWN_CHARACTERS = 80

Parsed = TypeVar("Parsed", bound=Message)


def parsed(kind: type[Parsed], data: bytes, most_bytes: int) -> Parsed:
    """Parse a protobuf message of at most `most_bytes` bytes. Raises `WireError`."""
    name = kind.DESCRIPTOR.name
    at_most(len(data), most_bytes, f"length of {name}")
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise WireError(f"cannot parse {name}: {error}") from None
    return message


def node_name(name: str, field: str) -> str:
    if not valid_name(name):
        raise WireError(f"{field}: {name[:_SHOWN_CHARACTERS]!r} is not a valid node name")
    return name


def node_id(name: str, boot: int, field: str) -> NodeId:
    """Return the id of a node with this name and boot. Raises `WireError` if one of them is not valid."""
    return NodeId(node_name(name, field), at_most(boot, MAX_BOOT, f"boot of {field}"))


def run_id(text: str, field: str) -> RunId:
    if not valid_name(text):
        raise WireError(f"{field}: {text[:_SHOWN_CHARACTERS]!r} is not a valid run id")
    return RunId(text)


@functools.lru_cache(1024)  # every packet repeats the same few addresses
def address(text: str, field: str) -> Address:
    """Return `text` if it is an address that can be dialed. Raises `WireError`."""
    at_most(len(text), limits.MAX_ADDRESS_LENGTH, f"length of {field}")
    try:
        _, port = split_address(text)
    except ValueError:
        port = 0
    if not port or not text.isprintable():
        raise WireError(f"{field}: {text!r} is not an address that can be dialed: it is not host:port")
    return Address(text)


def line(text: str, field: str) -> str:
    """Return `text` if it is one line and not empty, as it is shown to users. Raises `WireError`."""
    if not text or not text.isprintable():
        raise WireError(f"{field}: {text[:_SHOWN_CHARACTERS]!r} is not a single line of text")
    return short_text(text, field)


def at_most(value: int, limit: int, field: str) -> int:
    """Return `value` if it does not exceed the limit. Raises `OversizeError`, which names the field."""
    if value > limit:
        raise OversizeError(f"{field}: {value} exceeds the limit of {limit}")
    return value


def short_text(text: str, field: str) -> str:
    """Return `text` if it has at most `limits.MAX_DETAIL_LENGTH` characters. Raises `OversizeError`."""
    at_most(len(text), limits.MAX_DETAIL_LENGTH, f"length of {field}")
    return text
