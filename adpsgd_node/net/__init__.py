"""Carry messages between nodes, and between a daemon and the commands that control it.

The daemon uses the interface in `transport`: unary calls and bidirectional streams of opaque bytes, which `wire`
encodes. So tests can replace the network, and `emulation` can wrap a transport to slow it down.

- `grpc_transport` implements the interface. It calls peers over the channels of `channel`, and serves calls with
  `grpc_handler`. `grpc_stream` has the two ends of a stream.
- `bulk` carries large streams over separate TCP connections, because gRPC copies each message twice on each side.
- `shared_port` accepts both kinds of connection on one port, so that users have to open only one. It listens through an
  `acceptor`.
- `interfaces` ranks the addresses of this machine. `probe` finds out which addresses of another machine lead there.
- `credentials` secures ports and channels with the certificates of `tls`.
- `relayed_stream` runs a stream through a third node, to a node that cannot be called.
- `admin` serves the commands of the CLI on a unix socket.

This is the only package that imports grpc.
"""
