"""The protocol of an exchange, in which two nodes average their models once, chunk by chunk.

The *initiator* sends its chunks, and the *responder* answers each with its own values. The two nodes add opposite
deltas, so the sum of all models stays the same. The responder applies its delta first. If the stream breaks, the two
nodes therefore *reconcile*: the initiator says which chunks it has applied, and the responder undoes the others.

- `frame` defines the messages. `initiator` and `responder` are the state machines of the two sides of one exchange.
- `engine` tracks all exchanges of a node: which may start, and which are still to be reconciled.
- `journal` remembers what the responder may have to undo.
- `chunk_check` refuses or clips suspicious chunks, and `quarantine` pauses exchanges with peers that sent bad ones.
- `encoding` chooses how many bits of each value are sent, and `rate` derives time limits from each peer's speed.
- `pieces` cuts the chunks of a small model further, for slow links.
- `processor_share` keeps exchanges from taking the processor time that the trainer needs.

Nothing here does I/O, so `daemon.exchange` and the simulator run the same code. `core.algorithms` decides when an
exchange starts, and with which peer.
"""
