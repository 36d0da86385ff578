"""Carry calls to outbound-only nodes, which can open connections but cannot accept any.

Such a node connects to a member that can be called, its *relay*, and waits there. A caller connects to the same relay,
which passes on what both send. This lets two outbound-only nodes exchange, and lets any node copy the model of an
outbound-only one: to join, for an export, or as the run's best model.

- `relay` is the member in the middle.
- `relay_client` has both ends. It hides the relay behind the usual `Transport`, so that a caller only needs another
  form of address.

`core.relay` chooses the relays. See "Relayed calls" in docs/internals/protocol.md.
"""
