"""Encode and decode the messages of relayed calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.ids import RunId
from adpsgd_node.wire import check
from adpsgd_node.wire.rule import NAME, Rule, coder, form, in_this_protocol, only, sized
from adpsgd_node.wire.v1 import relay_pb2 as pb

TICKET_BYTES = 16
MAX_PART_BYTES = 1 << 19
"""Largest message that a relay passes on."""
_MAX_REQUEST_BYTES = 1 << 10
_TICKET: Rule[bytes] = sized(TICKET_BYTES)


@dataclass(frozen=True, slots=True)
class RelayRequest:
    """What a node asks of a relay."""

    run_id: RunId
    source: Annotated[str, NAME]
    """Name of the asking node."""
    callee: Annotated[str, NAME.or_empty()] = ""
    """Name of the node to call; empty: the asking node waits for calls."""


@dataclass(frozen=True, slots=True)
class RelayJoin:
    """The first message of a relayed stream."""

    source: Annotated[str, NAME]
    ticket: Annotated[bytes, _TICKET]


encode_relay_request, decode_relay_request = coder(
    pb.RelayRequest, in_this_protocol(form(RelayRequest)), _MAX_REQUEST_BYTES
)
encode_relay_join, decode_relay_join = coder(pb.RelayPart, form(RelayJoin), _MAX_REQUEST_BYTES)
encode_relay_ticket, decode_relay_ticket = coder(pb.RelayTicket, only("ticket", _TICKET.or_empty()), _MAX_REQUEST_BYTES)
"""An empty ticket means that there was no call."""


def encode_relay_data(data: bytes | memoryview) -> bytes:
    return pb.RelayPart(data=bytes(data)).SerializeToString()


def decode_relay_data(data: bytes) -> bytes:
    """Return the data of a `RelayPart`. Raises `WireError`."""
    return check.parsed(pb.RelayPart, data, MAX_PART_BYTES).data
