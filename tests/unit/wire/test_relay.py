from __future__ import annotations

from collections.abc import Callable

import pytest

from adpsgd_node.errors import WireError
from adpsgd_node.ids import RunId
from adpsgd_node.wire import relay
from adpsgd_node.wire.relay import RelayJoin, RelayRequest

TICKET = b"t" * relay.TICKET_BYTES


def test_messages_come_back_as_they_were() -> None:
    for request in (RelayRequest(RunId("run"), "a", "b"), RelayRequest(RunId("run"), "a")):
        assert relay.decode_relay_request(relay.encode_relay_request(request)) == request
    assert relay.decode_relay_join(relay.encode_relay_join(RelayJoin("a", TICKET))) == RelayJoin("a", TICKET)
    assert [relay.decode_relay_ticket(relay.encode_relay_ticket(ticket)) for ticket in (TICKET, b"")] == [TICKET, b""]
    assert relay.decode_relay_data(relay.encode_relay_data(memoryview(b"data"))) == b"data"


@pytest.mark.parametrize(
    ("decode", "data", "offender"),
    [
        (relay.decode_relay_request, relay.encode_relay_request(RelayRequest(RunId("run"), "")), "source"),
        (relay.decode_relay_request, relay.encode_relay_request(RelayRequest(RunId("run"), "a", "-")), "callee"),
        (relay.decode_relay_request, relay.encode_relay_request(RelayRequest(RunId(""), "a")), "run_id"),
        (relay.decode_relay_ticket, relay.encode_relay_ticket(b"short"), "ticket"),
        (relay.decode_relay_join, relay.encode_relay_join(RelayJoin("a", b"")), "ticket"),
        (relay.decode_relay_data, relay.encode_relay_data(bytes(relay.MAX_PART_BYTES)), "length"),
    ],
)
def test_bad_field_is_named(decode: Callable[[bytes], object], data: bytes, offender: str) -> None:
    with pytest.raises(WireError, match=offender):
        decode(data)
