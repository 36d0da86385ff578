"""Carry large streams over separate TCP connections, each opened and supervised by a gRPC call.

gRPC copies each message twice on each side, in threads that compete with the script for processors. So models travel
over these *bulk connections*. The gRPC call reports errors and, with TLS, authenticates both ends
(`docs/internals/decisions/0011-beside-grpc.md`).

- `dialer` opens a bulk connection, and `listener` matches it to its gRPC call by a ticket.
- `pool` (the caller's side) and `pooled_server` (the other side) reuse the connections for one stream after another.
- `message_socket` sends whole messages over one connection, and `striped_socket` spreads them over several.
- `connection_count` chooses how many connections a peer needs, from what `link_meter` has measured.
- `seal` encrypts whole messages with the `secret` that the gRPC call has carried, which is faster than TLS.

If bulk connections to a peer do not get through, its streams use gRPC.
"""
