"""Move values between the script's model and the model buffer, the memory that the trainer shares with its daemon.

The daemon averages the model buffer with other nodes, and leaves the changes there as *deltas*. Before each optimizer
step, the trainer adds these deltas to the model. After the step, it *publishes* the parameters: it makes them visible
to the daemon. `replica` is the interface for both, and the way there depends on where the model is:

- `shared`: an fp32 model on the CPU lives in the model buffer itself, so publishing costs nothing.
- `copying`: any other model stays in its own memory, and single chunks of it are copied. Every rank runs this code.
- `staged`: rank 0 decides which chunks are copied and when, as copying all after each step would slow the script.
- `spans`: finds the parts of tensors that make up a chunk.
- `copy_engine`: runs the copies on streams of their own, while the script's kernels run.
- `engine_group`: joins the engines of a model that lies on several devices.
- `page_lock`: page-locks the host memory of these copies.
- `stream_waits`: measures how long the script's stream waits for these copies.
- `reader`: lets background threads read tensors from the device, to save or to hash them.
- `readback`: brings a few values to the training thread, some steps later.

Two rules shape this package. The calls around a step of AD-PSGD do not wait for the daemon, and where the device allows
it, not for a copy either. And while the script trains, only the training thread calls the device, because a call from
another thread would break the capture of a CUDA graph.
"""
