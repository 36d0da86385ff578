"""Encrypt the traffic between nodes, and authenticate them.

`certificates` provides a node's certificate and the authorities that it trusts. It reloads them while the node runs, so
that keys can be replaced without a restart. The certificates come from one of two sources:

- `run_key`: all nodes share one key, with which each signs its own certificate. Users then need no certificate
  authority, but whoever has the key can pretend to be any node.
- `authority_source`: the users' own authority has signed the certificates, which then also prove the nodes' names.

`diagnosis` finds out why a handshake has failed, as gRPC does not say. `net.credentials` applies the certificates to
ports and channels.
"""
