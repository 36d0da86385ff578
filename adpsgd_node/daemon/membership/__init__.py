"""Connect the membership protocol to the network, so that a node finds its run and knows which members are alive.

The protocol, SWIM with Lifeguard, is a state machine without I/O in `core.membership`. `membership_io` runs it: it
sends the packets, and joins through the *seeds*, the addresses at which a starting node looks for its run. The other
modules find out what the protocol needs to know about the machine and the network:

- `identity` numbers the starts of a node, and gives a machine that joins by token a name of its own.
- `own_address` finds the address that this node advertises. `reachability` tests, before the node joins, whether others
  can connect to it, and `port_watch` while it runs. `wsl` recognizes WSL 2, where they usually cannot.
- `resolve` looks up the addresses of seeds that are names, with `service_record` for SRV records.
- `routes` remembers where a peer has answered if its advertised address does not work, as behind a tunnel.

`member_log` tells the user when members join, leave or die. See "Membership" in docs/internals/protocol.md.
"""
