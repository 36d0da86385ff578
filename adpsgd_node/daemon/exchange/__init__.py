"""Average this node's model with its neighbors' models over the network, while the trainer goes on training.

In an *exchange*, two nodes send each other their models chunk by chunk. Each computes a *delta* that moves its own
chunk toward the other's, and adds it to its model buffer, from which the trainer applies it. The node that starts the
exchange is the *initiator*, the other the *responder*. The protocol's rules are in `core.exchange`, without I/O; this
package adds streams, time and the model's values. From the top down:

- `gossip` decides with which neighbors to exchange, and `frequency` after how many steps.
- `exchange_io` starts and accepts exchanges, and reconciles broken ones, so that the sum of all models is kept.
- `sides` runs one exchange in either role. `conversation` has what both roles share, and `pace` the deadlines.
- `chunk_averager` computes, adds and reverts the delta of one chunk. `chunk_checks` keeps bad values from spreading.
- `throttle` limits the processor time and bandwidth that exchanges take.

An exchange ends with an `exchange_report`. `exchange_statistics` turns the reports into metrics and warnings. After
training, `comparison` checks whether two models are close without sending them. `exchange_context` is the interface to
the rest of the daemon.
"""
