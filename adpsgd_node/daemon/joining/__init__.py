"""Get the run's model onto this node, and send it to other nodes that need it.

No server holds the model, so a node that starts copies it from peers that are training. Such a peer is a *donor*. Every
node plays both roles:

- `peer_offers` asks the peers whether they have the model or a checkpoint. Their answers are *offers*.
- `adopt` acts on the offers: it copies the model, resumes from a checkpoint, starts the run, or waits for another node.
- `fetch` copies the model from several donors at once, and also frozen and constant tensors if the script asks for it.
  `tensor_types` checks the dtypes and shapes of these.
- `moments` copies the second moments of a peer's optimizer, once the script trains.
- `donor` answers these requests. It limits its sending rate, because its node trains and exchanges meanwhile.
- `transfer` has the stream format that both sides use, with checksums.

Two modules copy a model later in the run. `renewal` replaces the model of a node that was away for so long that
averaging with it would set the others back. `best_models` copies the model of the best evaluation at the end, and
`best_handover` passes that model on from a node that leaves before.

See "Model" in docs/internals/protocol.md.
"""
