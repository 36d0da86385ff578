"""The daemon: the process of a node that talks to other nodes, while the user's script trains in a process of its own.

`app.App` is the process. It opens the ports and serves commands (`control/`). Its parts in `lifecycle/` run the script
(`script/`), and decide how the node ends (`leaving/`). `node.DaemonNode` holds the node's phase and all that lasts as
long as the process, such as the model buffer (`training.py`), the checkpoints (`checkpoint/`) and the run's state
(`run/`).

`session.Session` holds all that talks to peers under one boot number: `membership/` knows who is in the run,
`exchange/` averages models, `gain/` finds the factor on the learning rate, `samples.py` shares the data, `joining/`
copies the model to new nodes, and `finishing/` makes the models agree at the end. A node that has no model yet may have
to join again under another boot number or address, and then replaces its session. So a part that outlives the session
must not keep pieces of it, and gets them as arguments of each call.

`hosting/` reacts to the messages and steps of the script, and `status/` reports on everything.

All of this runs in one asyncio event loop, so no locks are needed. Work that blocks, such as writing to a disk, runs in
threads (`runtime/`). Most decisions are made by the state machines of `core`, which have no I/O, and so can be
simulated.
"""
