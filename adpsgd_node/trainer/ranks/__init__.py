"""Let several processes of one script, its *ranks*, train in step under one node, as DistributedDataParallel does.

Rank 0 is the node's trainer, and the only rank that talks to the daemon. Before each step, it writes a *record* to
memory that the ranks share: the run's state, and which deltas of exchanges to add to the model. The other ranks do what
the record says, so all ranks keep the same model and learning rate, and leave the loop at the same step. Rank 0 also
draws the batches. No collective is used: `join` may wait for other nodes for minutes, and a collective would time out.

- `rank` finds out whether this process is one of several ranks.
- `link` connects the ranks by a unix socket, and copies rank 0's model to the others at the start and the end.
- `group` has the format of a record, and what all ranks do alike.
- `meeting` finds out whether all ranks come to a validation that none has expected.
- `sharded_state` puts together optimizer state and frozen parameters that `fully_shard` has sharded among the ranks.

`rank_roles/` builds the node object of rank 0, and that of the other ranks, on these parts.
`docs/internals/decisions/0013-ranks-follow-rank-0.md` gives the reasons for this design.
"""
